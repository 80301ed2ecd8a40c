"""The requirements of gimmal admit the versions to which large applications are held."""

import tomllib

import pytest
from packaging.requirements import Requirement

from tests.doc_pages import ROOT


@pytest.mark.parametrize(
    ("package", "version"),
    [
        pytest.param("celery", "5.5.0", id="the oldest of Airflow"),
        pytest.param("celery", "5.6.3", id="Airflow, Nautobot, Paperless-ngx"),
        pytest.param("msgpack", "1.0.8", id="Superset"),
    ],
)
def test_a_version_is_admitted(package: str, version: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["celery"]])
    assert [version in each.specifier for each in requirements if each.name == package] == [True]
