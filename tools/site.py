"""MkDocs hooks. The pages are written to be read on GitHub; these add what only the site can show."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

README = Path(__file__).resolve().parent.parent / "README.md"
GITHUB = "https://github.com/tsugiai/tsugi-kpool/blob/main/"
#: The start of a relative link in README, inline or in a definition.
_RELATIVE = re.compile(r"(\]\(|\]: )(?!https://|#)(docs/)?")
#: Members of public names that only the package itself uses.
_INTERNAL = {
    "Pool": (
        "begin|end|abandon|drop_gradients|holds_what_is_saved_nowhere|is_open|select|see_output|adapter_params|"
        "state_is_saved|has_loss|remove_on_close"
    ),
    "SyncConfig": "__getattr__",
    "SyncCallback": "shared_run|run_id|is_binding|show_summary|add_scalars|on_log",
    "KPoolLoraConfig": "names_wire|learning|set_default_wire|ignored_fields",
}
_FILTERS = {name: f'filters: ["!^_", "!^({members})$"]' for name, members in _INTERNAL.items()}
#: mkdocstrings options of the public names that do not use the defaults.
_OPTIONS = {
    **_FILTERS,
    "Pool": f"merge_init_into_class: false, {_FILTERS['Pool']}",
    **dict.fromkeys(("BackendReport", "AggregationDecision", "Exported"), "merge_init_into_class: false"),
    "FinetuneConfig": "merge_init_into_class: false, members: [from_dict, from_yaml]",
    # One comment describes several of their fields.
    **dict.fromkeys(
        ("FinetuneResult", "Metrics"), 'merge_init_into_class: false, show_if_no_docstring: true, filters: ["!^_"]'
    ),
}


def with_docstrings(markdown: str) -> str:
    """Link each name in the lists of api.md to its docstring, which is inserted after the list."""

    def expand(match: re.Match) -> str:
        names = re.findall(r"^- `(\w+)`", match.group(), re.MULTILINE)
        linked = re.sub(r"^- `(\w+)`", r"- [`\1`](#tsugi_kpool.\1)", match.group(), flags=re.MULTILINE)
        return linked + "".join(
            f"\n::: tsugi_kpool.{name}\n    options: {{{_OPTIONS.get(name, '')}}}\n" for name in names
        )

    return re.sub(r"(?:^- `\w+`: .*\n)+", expand, markdown, flags=re.MULTILINE)


def on_page_markdown(markdown: str, page, config, files) -> str:
    """Use README as the home page, add the docstrings to the reference, and point links outside docs/ at GitHub."""
    if page.file.src_uri == "index.md":
        return _RELATIVE.sub(lambda match: match[1] + ("" if match[2] else GITHUB), README.read_text())
    if page.file.src_uri == "api.md":
        markdown = with_docstrings(re.sub(r" Signatures are .*?/api/\)\.", "", markdown, flags=re.DOTALL))

    def outside(match: re.Match) -> str:
        path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page.file.src_uri), match.group(1)))
        return match.group() if path.startswith("docs/") else f"]({GITHUB}{path}"

    return re.sub(r"\]\((\.\./[^)\s#]+)", outside, markdown)


def on_page_content(html: str, page, config, files) -> str:
    """Rewrite Sphinx roles such as :func:`name`, which Markdown would show verbatim."""
    if re.search(r"(<blockquote>\s*){3}", html):
        raise ValueError(f'{page.file.src_uri} shows >>> as a quotation; name the section of the docstring "Examples:"')
    return re.sub(r":(?:attr|class|data|func|meth|mod):(?=<code>)", "", html)
