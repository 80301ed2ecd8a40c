"""Finds the key of a client: an argument, the URL of the cluster, or the environment."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from gimmal.client.seeds import options_in
from gimmal.errors import InvalidArgument
from gimmal.security.key_files import parse_client_key, read_text
from gimmal.security.key_pairs import SECRET_PREFIX, ClientKey

KeySource: TypeAlias = str | os.PathLike[str] | ClientKey | None
"""A key file, or a key. With `NO_KEY`, a client uses no key, whatever the environment has."""

NO_KEY: Final = ""
_FILES: Final = ("GIMMAL_KEY_FILE", "GIMMAL_CLUSTER_KEY_FILE")
_CONTENTS: Final = ("GIMMAL_KEY", "GIMMAL_CLUSTER_KEY")


def find_key(
    given: KeySource, seeds: str | Iterable[str] = (), environment: Mapping[str, str] = os.environ
) -> ClientKey | None:
    """Return the key for a cluster; None for a cluster without keys.

    The sources are `given`, then `?key=FILE` in a URL, then the variables GIMMAL_KEY_FILE and GIMMAL_KEY (the content),
    then those of a node, so that `gimmal health` works in its container.

    Raises:
        ConfigError: the file cannot be read, or has no valid key.
        InvalidArgument: a secret was given instead of a file.
    """
    if isinstance(given, ClientKey):
        return given
    if given is None:
        given = options_in(seeds).get("key")
    if given is None:
        for file, content in zip(_FILES, _CONTENTS, strict=True):
            if environment.get(file):
                return parse_client_key(read_text(Path(environment[file]), "key file"), environment[file])
            if environment.get(content):
                return parse_client_key(environment[content], content)
    if not given:
        return None
    if SECRET_PREFIX in os.fspath(given):
        raise InvalidArgument("a key is the name of a key file: a secret in an argument or a URL appears in logs")
    return parse_client_key(read_text(Path(given), "key file"), str(given))
