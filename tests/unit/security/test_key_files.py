"""Key files, and the commands that make them."""

import os
import stat
from pathlib import Path

import pytest

from gimmal.cli import main
from gimmal.client.options import KeySource, find_key, parse_seeds
from gimmal.errors import ConfigError, InvalidArgument
from gimmal.security.access import Access
from gimmal.security.key_files import cluster_key_text, parse_client_key, parse_cluster_key
from gimmal.security.key_pairs import CLUSTER, SECRET_PREFIX, ClusterKey, KeyPair, decode_public, encode, shown


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_client_file_has_all_that_a_client_needs(directory: Path) -> None:
    assert main(["auth", "new", "cluster"]) == 0
    assert main(["auth", "new", "web", "--read", "page:*"]) == 0
    cluster = parse_cluster_key((directory / "cluster.key").read_text(), "cluster.key")
    key = parse_client_key((directory / "web.key").read_text(), "web.key")
    assert (key.name, key.cluster) == ("web", cluster.publics)
    web = Access.parse((directory / "access.toml").read_text()).clients["web"]
    assert (web.keys, web.patterns["read"].texts) == ((key.pair.public,), ("page:*",))
    for name in ("cluster.key", "web.key"):
        assert stat.S_IMODE((directory / name).stat().st_mode) == 0o600
    assert parse_client_key((directory / "cluster.key").read_text(), "").name == CLUSTER, "operators may use it"


@pytest.mark.slow
def test_a_key_is_never_overwritten(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("cluster", "web"):
        assert main(["auth", "new", name]) == 0
        before = [file.read_text() for file in sorted(directory.iterdir())]
        assert main(["auth", "new", name]) == 2
        assert "never overwritten" in capsys.readouterr().err
        assert [file.read_text() for file in sorted(directory.iterdir())] == before


@pytest.mark.slow
def test_check_names_the_pattern_that_decides(capsys: pytest.CaptureFixture[str]) -> None:
    main(["auth", "new", "cluster"])
    main(["auth", "new", "web", "--read", "page:*", "--subscribe", "news.*"])
    main(["auth", "new", "ops", "--admin"])
    capsys.readouterr()
    for words, status, answer in (
        ("web read page:7", 0, "yes: client 'web' may read 'page:*'"),
        ("web read page:7*", 0, "yes: client 'web' may read 'page:*'"),
        ("web read pag*", 1, "no: client 'web' may read page:*, and nothing else"),
        ("web write page:7", 1, "no: client 'web' lacks the permission 'write'"),
        ("web subscribe news.eu", 0, "yes: client 'web' may subscribe 'news.*'"),
        ("web subscribe *", 1, "no: client 'web' may subscribe news.*, and nothing else"),
        ("ops consume emails", 0, "yes: client 'ops' has admin = true"),
        ("nobody read x", 1, "no: there is no client 'nobody'"),
    ):
        assert main(["auth", "check", *words.split()]) == status
        assert capsys.readouterr().out == f"{answer}\n"
    for words in ("web raed x", "web read", "web admin x"):
        assert main(["auth", "check", *words.split()]) == 2


SECRET = SECRET_PREFIX + encode(bytes(range(32)))


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (f"secrets = [{SECRET}]", "is not TOML"),
        (f'secret = "{SECRET}"', "is not a key file"),
        (f'secrets = ["{SECRET[:-1]}"]', "must have 43 letters"),
        (f'secrets = ["{SECRET[14:]}"]', "a secret must begin with"),
        ("secrets = []", "missing, empty or not a string"),
        ("secrets = 7", "missing, empty or not a string"),
        (f'name = "web"\nsecret = "{SECRET}"\ncluster = ["{SECRET}"]', "a secret stands in the place"),
    ],
)
def test_errors_about_keys_repeat_no_secret(text: str, complaint: str) -> None:
    for parse in (parse_cluster_key, parse_client_key):
        with pytest.raises(ConfigError) as caught:
            parse(text, "x.key")
        assert complaint in str(caught.value)
        assert SECRET[14:40] not in str(caught.value)


def test_the_key_of_a_client_is_none_for_nodes() -> None:
    text = f'name = "web"\nsecret = "{SECRET}"\ncluster = ["{encode(KeyPair.create().public)}"]'
    with pytest.raises(ConfigError, match="the credentials of client 'web'"):
        parse_cluster_key(text, "web.key")


def test_the_public_key_is_computed_from_the_secret() -> None:
    pair = KeyPair.create()
    assert KeyPair.parse(pair.encoded_secret()) == pair
    assert decode_public(encode(pair.public)) == pair.public
    key = ClusterKey((pair, KeyPair.create()))
    assert parse_cluster_key(cluster_key_text(key), "") == key


def test_a_key_shows_no_secret() -> None:
    key = ClusterKey((KeyPair.create(),))
    assert repr(key.pairs[0].secret)[2:10] not in repr((key, key.as_client()))


@pytest.mark.slow
def test_a_client_finds_its_key(directory: Path) -> None:
    main(["auth", "new", "cluster"])
    for name in ("web", "url", "file", "content"):
        main(["auth", "new", name])
    seeds = "gimmal://n1:7700,n2:7700?key_file=url.key"
    environment = {"GIMMAL_KEY_FILE": "file.key", "GIMMAL_KEY": (directory / "content.key").read_text()}
    node = {"GIMMAL_CLUSTER_KEY_FILE": "cluster.key"}

    def found(given: KeySource, seeds: str, environment: dict[str, str]) -> str | None:
        key = find_key(given, seeds, environment)
        return key.name if key is not None else None

    assert parse_seeds(seeds) == ("n1:7700", "n2:7700")
    assert found("web.key", seeds, environment) == "web"
    assert found(None, seeds, environment) == "url"
    assert found(None, "n1:7700", environment) == "file"
    assert found(None, "n1:7700", {"GIMMAL_KEY": environment["GIMMAL_KEY"]} | node) == "content"
    assert found(None, "n1:7700", node) == CLUSTER
    assert found(None, "n1:7700", {}) is None
    assert found("", seeds, environment) is None
    for secret in (SECRET, f"gimmal://n1:7700?key_file={SECRET}"):
        with pytest.raises(InvalidArgument, match="appears in logs") as caught:
            find_key(*((None, secret) if ":" in secret else (secret,)))
        assert SECRET not in str(caught.value)


@pytest.mark.slow
def test_the_key_of_the_cluster_is_replaced_in_three_steps(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = directory / "cluster.key"
    main(["auth", "new", "cluster"])

    def publics() -> tuple[bytes, ...]:
        return parse_cluster_key(file.read_text(), "").publics

    (old,) = publics()
    for early in ("use", "drop", "nonsense"):
        assert main(["auth", "rotate", early]) == 2
    assert main(["auth", "rotate", "add"]) == 0
    _, new = publics()
    assert [main(["auth", "rotate", step]) for step in ("add", "drop")] == [0, 2]
    assert publics() == (old, new)
    assert [main(["auth", "rotate", step]) for step in ("use", "use", "add")] == [0, 0, 2]
    assert publics() == (new, old)
    assert [main(["auth", "rotate", step]) for step in ("drop", "drop")] == [0, 2]
    named = f"nodes use the new secret {shown(encode(new))} and refuse the old one {shown(encode(old))}"
    assert named in capsys.readouterr().out
    assert publics() == (new,)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_a_replaced_file_keeps_its_mode(directory: Path) -> None:
    file = directory / "shared.key"
    assert main(["auth", "new", "cluster", f"--cluster-key-file={file}"]) == 0
    file.chmod(0o640)
    umask = os.umask(0o077)
    try:
        assert main(["auth", "rotate", "add", f"--cluster-key-file={file}"]) == 0
    finally:
        os.umask(umask)
    assert file.stat().st_mode & 0o777 == 0o640


def test_a_client_gets_a_new_key_after_its_only_one_was_deleted(directory: Path) -> None:
    main(["auth", "new", "cluster"])
    (directory / "access.toml").write_text('[clients.web]\nkeys = []\nread = ["page:*"]\n')
    assert main(["auth", "new", "web"]) == 0
    key = parse_client_key((directory / "web.key").read_text(), "web.key")
    assert Access.parse((directory / "access.toml").read_text()).clients["web"].keys == (key.pair.public,)


def test_a_second_key_is_reported_with_the_same_permissions(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["auth", "new", "cluster"])
    main(["auth", "new", "ops", "--admin"])
    (directory / "ops.key").unlink()
    assert main(["auth", "new", "ops"]) == 0
    assert "additional credentials, with the same permissions" in capsys.readouterr().out
