"""`gimmal auth ...` creates the key files of a cluster and its clients, and explains permissions."""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from gimmal.cli.app import DONE, FAILED, Json, app, print_json, print_text
from gimmal.errors import ConfigError, InvalidArgument
from gimmal.security.key_files import (
    client_key_text,
    cluster_key_text,
    parse_client_key,
    parse_cluster_key,
    read_text,
    write_new,
)
from gimmal.security.key_pairs import CLUSTER, ClientKey, ClusterKey, KeyPair, check_name, encode, shown
from gimmal.system.calls import sync_file
from gimmal.system.files import copy_owner

if TYPE_CHECKING:
    from gimmal.security.access import Access

auth = typer.Typer(
    name="auth", help="Create key files for nodes and clients, and check permissions.", rich_markup_mode=None
)
app.add_typer(auth)

_PERMISSIONS: Final = "Permissions of a client"
_PUBLIC_MODE: Final = 0o644
_CLUSTER_FILE: Final = Path("cluster.key")
_ACCESS_FILE: Final = Path("access.toml")
_STEPS: Final = ("add", "use", "drop")

ClusterKeyFile = Annotated[
    Path,
    typer.Option(envvar="GIMMAL_CLUSTER_KEY_FILE", metavar="FILE", help="The cluster's key file."),
]
AccessFile = Annotated[
    Path,
    typer.Option(
        envvar="GIMMAL_ACCESS_FILE", metavar="FILE", help="The file that lists the clients and their permissions."
    ),
]


def _granted(things: str) -> Any:
    return typer.Option(
        metavar="NAME",
        help=f"{things}, or a prefix such as 'page:*'. Repeat it for more.",
        rich_help_panel=_PERMISSIONS,
    )


@auth.command()
def new(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="A name for the client, or `cluster` for the nodes' key file.")
    ],
    *,
    read: Annotated[list[str] | None, _granted("A key that the client may read")] = None,
    write: Annotated[list[str] | None, _granted("A key that the client may write")] = None,
    produce: Annotated[list[str] | None, _granted("A queue that the client may produce to")] = None,
    consume: Annotated[list[str] | None, _granted("A queue that the client may consume from")] = None,
    publish: Annotated[list[str] | None, _granted("A channel that the client may publish on")] = None,
    subscribe: Annotated[list[str] | None, _granted("A channel that the client may subscribe to")] = None,
    admin: Annotated[
        bool, typer.Option("--admin", help="Give the client all permissions.", rich_help_panel=_PERMISSIONS)
    ] = False,
    cluster_key_file: ClusterKeyFile = _CLUSTER_FILE,
    access_file: AccessFile = _ACCESS_FILE,
    as_json: Json = False,
) -> None:
    """Create a key file for the cluster or for a client.

    Start with `gimmal auth new cluster`. It writes cluster.key, which all nodes need. Then `gimmal auth new web` writes
    web.key for a client called `web`, and adds the client and its permissions to access.toml.

    To replace a client's credentials, move its old key file away and run the command again. access.toml then accepts
    both, until you remove the old entry. An existing key file is never overwritten.
    """
    grants = {"read": read, "write": write, "produce": produce, "consume": consume, "publish": publish}
    grants["subscribe"] = subscribe
    given = {permission: names or [] for permission, names in grants.items()} | {"admin": admin}
    if name == CLUSTER:
        if any(given.values()):
            raise InvalidArgument(
                "the cluster's key file always has all permissions: the permission options are for clients"
            )
        write_new(cluster_key_file, cluster_key_text(ClusterKey((KeyPair.create(),))))
        if as_json:
            print_json({"key_file": str(cluster_key_file)})
        else:
            print_text(f"{cluster_key_file}: the cluster's key file. Copy it to all nodes, but never to a client")
        return
    _make_client_key(name, given, cluster_key_file, access_file, as_json=as_json)


def _make_client_key(
    name: str, given: Mapping[str, list[str] | bool], cluster_key_file: Path, access_file: Path, *, as_json: bool
) -> None:
    from gimmal.security.access import Access  # noqa: PLC0415 - see gimmal.cli
    from gimmal.security.access_text import with_key  # noqa: PLC0415 - see gimmal.cli

    try:
        check_name(name)
    except ValueError as reason:
        raise InvalidArgument(f"cannot create a key file for {name!r}: {reason}") from None
    cluster = parse_cluster_key(read_text(cluster_key_file, "cluster key file"), str(cluster_key_file))
    key = ClientKey(name, KeyPair.create(), cluster.publics)
    text = read_text(access_file, "access file") if access_file.exists() else ""
    try:
        changed = with_key(text, name, key.pair.public, given)
    except ValueError as reason:
        raise ConfigError(f"cannot add client {name!r} to {access_file}: {reason}") from None
    file = Path(f"{name}.key")
    write_new(file, client_key_text(key))
    _replace(access_file, changed)
    if as_json:
        print_json({"client": name, "key_file": str(file), "access_file": str(access_file)})
        return
    print_text(f"{file}: the credentials of client {name!r}")
    permissions = "its permissions" if any(given.values()) else "it has no permissions yet: grant some there"
    if name in Access.parse(text).clients:
        permissions = "additional credentials, with the same permissions"
    print_text(f"{access_file}: {permissions}. Then copy the file to all nodes")


def _replace(file: Path, text: str) -> None:
    """Replace a file at once: a node may read it now."""
    new_file = file.with_name(f"{file.name}.new")
    try:
        mode = file.stat().st_mode if file.exists() else _PUBLIC_MODE
        new_file.touch(mode)
        new_file.chmod(mode)  # whatever the umask is: a node may run as another user
        copy_owner(file, new_file)
        with new_file.open("w", encoding="utf-8") as opened:
            opened.write(text)
            opened.flush()
            sync_file(opened.fileno())
        os.replace(new_file, file)
    except OSError as reason:
        raise ConfigError(f"cannot write {file}: {reason.strerror}") from None


@auth.command()
def rotate(
    step: Annotated[str, typer.Argument(metavar="STEP", help="add, use or drop, in this order.")],
    *,
    cluster_key_file: ClusterKeyFile = _CLUSTER_FILE,
    as_json: Json = False,
) -> None:
    """Replace the cluster's secret without downtime, in three steps.

    `add` adds a second secret, which nodes and clients accept. `use` makes the nodes use it. `drop` removes the old
    one. After each step, copy the key file to all nodes, which pick it up within a second.

    It is safe to repeat a step. The output identifies each secret by the beginning of its public key.
    """
    key = parse_cluster_key(read_text(cluster_key_file, "cluster key file"), str(cluster_key_file))
    changed = _rotated(key, step, cluster_key_file)
    if changed != key:
        _replace(cluster_key_file, cluster_key_text(changed))
    used, *accepted = (shown(encode(public)) for public in changed.publics)
    dropped = [shown(encode(public)) for public in key.publics if public not in changed.publics]
    if as_json:
        names = {"used": used, "accepted": accepted, "dropped": dropped}
        print_json(
            {"key_file": str(cluster_key_file), "secrets": len(changed.pairs), "changed": changed != key, **names}
        )
        return
    text = {
        "add": f"nodes use the old secret {used} and accept the new one {' '.join(accepted)}",
        "use": f"nodes use the new secret {used} and accept the old one {' '.join(accepted)}",
        "drop": f"nodes use the new secret {used} and refuse the old one {' '.join(dropped)}",
    }[step]
    print_text(f"{cluster_key_file}{'' if changed != key else ' is unchanged'}: {text}")
    print_text("Copy it to all nodes" + ("" if step == "drop" else " before the next step"))


def _rotated(key: ClusterKey, step: str, file: Path) -> ClusterKey:
    """Return the key after a step of a rotation. A repeated `add` or `use` returns it unchanged."""
    if step not in _STEPS:
        raise InvalidArgument(f"unknown step {step!r}: the steps are {', '.join(_STEPS)}")
    if len(key.pairs) > 2:
        raise InvalidArgument(f"cannot {step} a secret: {file} has {len(key.pairs)}, and a rotation needs one or two")
    last, due = ("", "add") if len(key.pairs) == 1 else ("use", "drop") if key.has_switched else ("add", "use")
    if step == last:
        return key
    if step != due:
        raise InvalidArgument(f"cannot {step} a secret: the next step for {file} is `gimmal auth rotate {due}`")
    if step == "add":
        return ClusterKey((key.served, KeyPair.create()))
    return ClusterKey(key.pairs[::-1], has_switched=True) if step == "use" else ClusterKey((key.served,))


@auth.command()
def push(
    *,
    release: Annotated[str, typer.Option(metavar="NAME", help="The name of the Helm release.")] = "gimmal",
    namespace: Annotated[str, typer.Option(metavar="NAME", help="Default: the namespace of the context.")] = "",
    context: Annotated[str, typer.Option(metavar="NAME", help="Default: the current context of kubectl.")] = "",
    client: Annotated[
        str, typer.Option(metavar="NAME", help="Store only this client's key file, as for another namespace.")
    ] = "",
    wait: Annotated[
        float, typer.Option(min=0.0, metavar="SECONDS", help="Maximum time to wait for each node.")
    ] = 180.0,
    cluster_key_file: ClusterKeyFile = _CLUSTER_FILE,
    access_file: AccessFile = _ACCESS_FILE,
    as_json: Json = False,
) -> None:
    """Copy the credentials to Kubernetes, as Secrets for the Helm chart.

    Run it before the installation, and after each change of the files. It needs kubectl. It stores the cluster's key
    file and the access file, and waits until all running nodes use them. It then stores each client's key file that is
    in this directory, with the cluster's present public keys. The first run also creates the passwords for the live
    page and the Redis gateway.

    It refuses to replace the secret of another cluster, or to skip a step of a rotation. It is safe to repeat.
    """
    from gimmal.cli.admin.kubernetes import Release  # noqa: PLC0415 - see gimmal.cli

    steps: list[str] = []
    target = Release(release, namespace, context, wait, steps.append if as_json else print_text)
    key = parse_cluster_key(read_text(cluster_key_file, "cluster key file"), str(cluster_key_file))
    if not client and access_file == _ACCESS_FILE and not access_file.exists():
        target.push_to_nodes(key, "")
    else:
        text, access = _read_access(access_file)
        names = [client] if client else [name for name in access.clients if Path(f"{name}.key").exists()]
        key_by_secret = {target.secret_of(name): _read_client_key(name, access, key) for name in names}
        if not client:
            target.push_to_nodes(key, text)
        for secret, client_key in key_by_secret.items():
            target.push_to_client(secret, client_key)
    if as_json:
        print_json({"release": release, "steps": steps})


def _read_client_key(name: str, access: "Access", cluster: ClusterKey) -> ClientKey:
    """Return a client's credentials with the present public keys of the cluster, which a rotation changes."""
    file = Path(f"{name}.key")
    key = parse_client_key(read_text(file, "key file"), str(file))
    if access.name_by_key.get(key.pair.public) != name:
        raise ConfigError(f"the access file does not accept {file} for client {name!r}: move the key file away")
    return replace(key, cluster=cluster.publics)


def _read_access(file: Path) -> "tuple[str, Access]":
    from gimmal.security.access import Access  # noqa: PLC0415 - see gimmal.cli

    text = read_text(file, "access file")
    try:
        return text, Access.parse(text)
    except ValueError as reason:
        raise ConfigError(f"{file}: {reason}") from None


@auth.command()
def check(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The client's name.")],
    permission: Annotated[
        str, typer.Argument(metavar="PERMISSION", help="read, write, produce, consume, publish, subscribe or admin.")
    ],
    target: Annotated[
        str, typer.Argument(metavar="TARGET", help="A key, queue or channel, or a prefix followed by *.")
    ] = "",
    *,
    access_file: AccessFile = _ACCESS_FILE,
    as_json: Json = False,
) -> int:
    """Check whether a client has a permission, and show why.

    Exits with status 1 if it does not.
    """
    _, access = _read_access(access_file)
    is_allowed, reason_text = _decide(access, name, permission, target)
    if as_json:
        print_json(
            {"client": name, "permission": permission, "target": target, "allowed": is_allowed, "reason": reason_text}
        )
    else:
        print_text(f"{'yes' if is_allowed else 'no'}: {reason_text}")
    return DONE if is_allowed else FAILED


def _decide(access: "Access", name: str, permission: str, target: str) -> tuple[bool, str]:
    from gimmal.security.access import Patterns  # noqa: PLC0415 - see gimmal.cli
    from gimmal.wire.permissions import ADMIN, FOR_NAMES  # noqa: PLC0415

    if permission not in (*FOR_NAMES, ADMIN):
        raise InvalidArgument(
            f"unknown permission {permission!r}: the permissions are {', '.join((*FOR_NAMES, ADMIN))}"
        )
    if (permission in FOR_NAMES) != bool(target):
        raise InvalidArgument(
            f"{permission} {'needs a name, or *' if permission in FOR_NAMES else 'is for everything: no name'}"
        )
    client = access.clients.get(name)
    if client is None:
        return False, f"there is no client {name!r}"
    if client.is_admin:
        return True, f"client {name!r} has admin = true"
    encoded = os.fsencode(target)
    for text in client.patterns.get(permission, Patterns()).texts:
        one = Patterns.parse([text])
        if one.cover_prefix(encoded[:-1]) if target.endswith("*") else one.cover([encoded]):
            return True, f"client {name!r} may {permission} {text!r}"
    return False, client.explain([permission])
