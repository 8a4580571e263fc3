import ast
import graphlib
import shutil
import subprocess
import sys
from pathlib import Path

from harness import PACKAGE


def test_installs_offline(tmp_path: Path) -> None:
    source, target = shutil.copytree(PACKAGE, tmp_path / "source"), tmp_path / "target"
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation"]
    subprocess.run([*pip, "--target", target, source], check=True)
    assert (target / "coordd" / "py.typed").exists()
    # -S leaves only the standard library.
    subprocess.run([sys.executable, "-ESc", "import coordd.guard"], cwd=target, check=True)


def test_imports_have_no_cycle() -> None:
    """Imports in functions and under TYPE_CHECKING count too."""
    graph = graphlib.TopologicalSorter[str]()
    for file in (PACKAGE / "src" / "coordd").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and node.level:
                graph.add(file.stem, *(node.module or alias.name for alias in node.names))
    assert "_lease" in list(graph.static_order())  # raises CycleError
