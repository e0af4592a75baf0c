"""coverage.py LCOV: prints the line coverage of src/ by module, and the least covered files. Test code is not counted."""

import re
import sys
from collections import defaultdict
from pathlib import Path

SOURCE = Path(__file__).resolve().parent.parent / "src"
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{\n.*?^\}\n", re.M | re.S)
SHOWN_FILES = 25


def product_lines(path: Path, record: str) -> list[bool]:
    """Returns, for each line of code outside the file's test module, whether it ran."""
    text = path.read_text()
    tests = [range(text.count("\n", 0, m.start()), text.count("\n", 0, m.end()) + 1) for m in TEST_MODULE.finditer(text)]
    counts = re.findall(r"^DA:(\d+),(\d+)", record, re.M)
    return [count != "0" for line, count in counts if not any(int(line) in lines for lines in tests)]


def row(name: str, lines: list[bool]) -> str:
    return f"{name:44} {sum(lines):6} of {len(lines):6} {100 * sum(lines) / len(lines):6.1f} %"


def main() -> None:
    files: dict[str, list[bool]] = {}
    modules: defaultdict[str, list[bool]] = defaultdict(list)
    for record in Path(sys.argv[1]).read_text().split("SF:")[1:]:
        path = Path(record.split("\n", 1)[0])
        if not path.name.endswith("tests.rs") and (lines := product_lines(path, record)):
            name = path.relative_to(SOURCE)
            files[str(name)] = lines
            modules[name.parts[0].removesuffix(".rs")] += lines
    print("least covered files:")
    for name in sorted(files, key=lambda name: sum(files[name]) / len(files[name]))[:SHOWN_FILES]:
        print(row(name, files[name]))
    print("\nmodules:")
    for name, lines in sorted(modules.items()):
        print(row(name, lines))
    print(row("all", [ran for lines in modules.values() for ran in lines]))


if __name__ == "__main__":
    main()
