"""A build hook for hatchling that adds compiled modules to the wheel: `make wheel`.

mypyc compiles the `modules` that `pyproject.toml` lists for this hook into one library. Each of them also gets a small
extension module, which Python imports instead of the source file beside it. Reasons:
`docs/internals/decisions.md#compiled-wheels`.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import Distribution
from setuptools.command.build_ext import build_ext

_BUILD: Final = Path("build/mypyc")
_LIBRARY: Final = "gimmal.compiled"


class CompileHook(BuildHookInterface):  # type: ignore[type-arg] # its parameters differ between versions
    """Compiles the modules before hatchling collects the files of the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the extension modules and the tag of this platform to `build_data`."""
        build_data.update(pure_python=False, infer_tag=True)
        for file in compile_modules(self.config["modules"]):
            build_data["force_include"][str(file)] = str(file.relative_to(_BUILD / "lib"))


class _ParallelBuild(build_ext):
    """Compiles the files of one extension on all cores. setuptools uses one core for each extension."""

    def build_extensions(self) -> None:
        compile_files = self.compiler.compile

        def compile_each(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                return list(pool.map(lambda source: compile_files([source], **options)[0], sources))

        self.compiler.compile = compile_each
        super().build_extensions()


def compile_modules(modules: dict[str, list[str]]) -> list[Path]:
    """Compile modules, given by their package; return the files of the extension modules."""
    sources = [f"{package.replace('.', '/')}/{name}.py" for package, names in modules.items() for name in names]
    options = ["--config-file=", "--ignore-missing-imports", f"--cache-dir={_BUILD / 'cache'}"]
    extensions = mypycify(
        [*options, *sources],
        opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"),
        debug_level="0",
        multi_file=True,
        target_dir=str(_BUILD / "c"),
        group_name=_LIBRARY,
    )
    for extension in extensions:
        extension.include_dirs.append(str(_BUILD / "c" / "gimmal"))  # mypyc omits it for a library inside a package
        extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden"]  # for direct calls
        extension.extra_compile_args.append("-Wno-error")  # warnings about generated code differ between levels
    build = _ParallelBuild(Distribution({"ext_modules": extensions, "packages": []}))
    build.build_lib, build.build_temp = str(_BUILD / "lib"), str(_BUILD / "objects")
    build.force = True  # objects of an earlier build may have other options
    build.ensure_finalized()
    build.run()
    return [Path(file) for file in build.get_outputs()]
