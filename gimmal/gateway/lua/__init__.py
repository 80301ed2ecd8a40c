"""Runs the Lua scripts of Redis clients in a sandbox, with the API of Redis 7.0.

`interpreters.py` is the side of the gateway. `worker.py` starts a process in which `sandbox.lua` serves the scripts,
with the libraries of `cjson.lua` and `binary.lua`. `docs/internals/decisions-gateway.md#the-lua-sandbox` has the
reasons.
"""

from gimmal.gateway.lua.cache import ScriptCache
from gimmal.gateway.lua.interpreters import Interpreters, InvalidScript, ScriptAborted
from gimmal.gateway.lua.shebang import is_read_only

__all__ = ["Interpreters", "InvalidScript", "ScriptAborted", "ScriptCache", "is_read_only"]
