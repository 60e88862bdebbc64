"""Defines the format of a run's identity, which has one digest per input. A digest starts with its kind:

- `file:` covers the files that a setting names, or a function in a file with the user's modules that it imports.
- `graph:` covers the nodes, edges and weights of a topology file or object.
- `object:` covers any other Python object.
- `unknown:` is followed by the reason why the input cannot be identified.
"""

from typing import TypeAlias

Identity: TypeAlias = dict[str, str]  # digests by setting or argument
FILE = "file:"
GRAPH = "graph:"
OBJECT = "object:"
UNKNOWN = "unknown:"
WEIGHTS = "weights"  # the entry for the weights of a module, whose architecture is the entry "model"
GRAPH_FILE = "graph_file"  # the label of a sweep's run that has the name of its topology file


def short_digest(digest: str) -> str:
    """Return the suffix by which labels distinguish inputs of the same name, such as "#3fa1"."""
    return "#" + digest[-4:]
