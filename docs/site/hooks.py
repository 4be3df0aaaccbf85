"""MkDocs hooks that let the same Markdown work in the repository and on the site.

Links are written for the repository. The Markdown files in `ROOT_PAGES` become pages, and every other file outside
docs/ that a page links to becomes a listing. A link to a missing file is left unchanged, so that the strict build
reports it.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT_PAGES = {
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "ARCHITECTURE.md": "architecture.md",
    "benchmarks/README.md": "benchmarks.md",
    "benchmarks/performance.md": "performance.md",
    "tests/tested.md": "tested.md",
    "tests/simulation/trainings/lives/incidents.md": "incidents.md",
}
LINK_PATH = re.compile(r"(?<=\]\()[^):#\s]+(?=[)#])")
MARKER = re.compile(r"^<!--.*-->$", re.MULTILINE)
"""Python-Markdown would make such a line a row of an adjacent table."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages from outside docs/, and rewrite all links for the site."""
    docs = Path(config.docs_dir).resolve()
    root = docs.parent

    def site_path(link: str, source: Path) -> str:
        target = (source.parent / link).resolve()
        if target.is_relative_to(docs):
            return target.relative_to(docs).as_posix()
        if not (target.is_file() and target.is_relative_to(root)):
            return link
        name = target.relative_to(root).as_posix()
        uri = ROOT_PAGES.get(name, f"source/{name}.md")
        if uri not in files.src_uris:
            listing = f"# `{name}`\n\n````{target.suffix[1:]}\n{target.read_text('utf-8')}\n````\n"
            files.append(File.generated(config, uri, content=listing, inclusion=InclusionLevel.NOT_IN_NAV))
        return uri

    def convert(source: Path) -> str:
        return LINK_PATH.sub(lambda link: site_path(link[0], source), MARKER.sub("", source.read_text("utf-8")))

    sources = {page.src_uri: docs / page.src_uri for page in files.documentation_pages()}
    for name, uri in ROOT_PAGES.items():
        files.append(File.generated(config, uri, content=""))
        sources[uri] = root / name
    for uri, source in sources.items():
        files.src_uris[uri].content_string = convert(source)
    return files


def on_page_content(html: str, **_: object) -> str:
    """Unescape the pipes in table cells, which Python-Markdown leaves escaped inside code."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace(r"\|", "|"), html)
