"""Lists the components of the program: bill-of-materials.py SBOM LICENCES TARGET FEATURES

Writes SBOM (CycloneDX, for scanners) and LICENCES (the licence texts to distribute with the program).
"""

import json
import re
import subprocess
import sys
from pathlib import Path

# C libraries that crates bundle as source: their location, and their name in vulnerability databases.
BROUGHT = {
    "curl-sys": ("curl", "curl", "haxx:curl"),
    "libz-sys": ("zlib", "src/zlib", "zlib:zlib"),
    "openssl-src": ("openssl", "openssl", "openssl:openssl"),
    "rdkafka-sys": ("librdkafka", "librdkafka", "confluent:librdkafka"),
    "zstd-sys": ("zstd", "zstd", "facebook:zstandard"),
}
TEXTS = re.compile(r"(un)?licen[sc]e|copying|copyright|notice", re.IGNORECASE)


def linked(target, features):
    """Returns the packages that are linked into the program, starting with the program itself."""
    command = ["cargo", "metadata", "--format-version=1", "--locked", "--filter-platform", target]
    metadata = json.loads(subprocess.check_output([*command, "--features", features]))
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    found, to_come = {}, [metadata["resolve"]["root"]]
    while to_come:
        package = packages[to_come.pop()]
        runs_at_build_time = any("proc-macro" in t["kind"] for t in package["targets"])
        if package["id"] in found or runs_at_build_time:
            continue
        found[package["id"]] = package
        if package["name"] == "openssl-src":
            continue  # the rest of it compiles OpenSSL
        for dependency in nodes[package["id"]]["deps"]:
            kinds = [kind["kind"] for kind in dependency["dep_kinds"]]
            if None in kinds or packages[dependency["pkg"]]["name"] in BROUGHT:
                to_come.append(dependency["pkg"])
    return list(found.values())


def version_brought(package, folder):
    header = folder / "zlib.h"  # the crate does not state zlib's version
    if header.exists():
        return re.search(r'ZLIB_VERSION "([0-9.]+)"', header.read_text())[1]
    return re.search(r"\+\D*([0-9.]+)$", package["version"])[1]


def component(package):
    name, version = package["name"], package["version"]
    licence = package["license"].replace("/", " OR ")
    purl = f"pkg:cargo/{name}@{version}".replace("+", "%2B")
    return {
        "type": "library", "bom-ref": purl, "name": name, "version": version,
        "licenses": [{"expression": licence}], "purl": purl,
    }


def library(package):
    name, folder, cpe = BROUGHT[package["name"]]
    version = version_brought(package, Path(package["manifest_path"]).parent / folder)
    purl = f"pkg:generic/{name}@{version}"
    return {
        "type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl,
        "cpe": f"cpe:2.3:a:{cpe}:{version}:*:*:*:*:*:*:*",
    }


def texts(package):
    folder = Path(package["manifest_path"]).parent
    folders = [folder]
    if package["name"] in BROUGHT:
        folders.append(folder / BROUGHT[package["name"]][1])
    files = (file for folder in folders for file in sorted(folder.iterdir()))
    return [file.read_text(errors="replace").strip() for file in files if TEXTS.match(file.name) and file.is_file()]


def main(sbom, licences, target, features):
    program, *packages = linked(target, features)
    packages.sort(key=lambda package: package["name"])
    components = [component(package) for package in packages]
    components += [library(package) for package in packages if package["name"] in BROUGHT]
    document = {
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": {**component(program), "type": "application"}},
        "components": components,
    }
    Path(sbom).write_text(json.dumps(document, indent=1) + "\n")

    owners = {}  # packages by licence text, because most texts are identical
    for package in packages:
        for text in texts(package) or [f"{package['license']} (the package has no text of its own)"]:
            owners.setdefault(text, []).append(f"{package['name']} {package['version']}")
    parts = [f"{'=' * 78}\n{', '.join(dict.fromkeys(names))}\n\n{text}\n" for text, names in owners.items()]
    Path(licences).write_text("What is linked into outbox-tailer, with its licences.\n\n" + "\n".join(parts))


main(*sys.argv[1:])
