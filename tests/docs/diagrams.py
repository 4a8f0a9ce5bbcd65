"""Generator for the architecture and sequence diagrams in docs/images.

``python -m tests.docs.diagrams`` rewrites the SVG files. They have a white background, so that they
are legible in light and dark mode.
"""

from html import escape
from typing import Final

from tests.support.paths import ROOT

IMAGES: Final = ROOT / "docs" / "images"
WIDTH: Final = 820
CHARACTER_WIDTH: Final = 7.2
"""Upper estimate of the average width of a character, in pixels."""

INK: Final = "#1f2933"
GRAY: Final = "#7b8794"
BLUE: Final = "#3f51b5"
LIGHT_BLUE: Final = "#e8eaf6"
LIGHT_GRAY: Final = "#f5f7fa"
YELLOW: Final = "#fff8dc"
WHITE: Final = "#ffffff"

SEQUENCES: Final = {
    "write": """
        A write that is forwarded to the leader and replicated
        Client | Receiving node | Leader | Follower
        Client -> Receiving node: PUT /v1/keys/k
        Receiving node: add to the group's batch
        Receiving node -> Leader: forward the batch
        Leader: append one log entry
        Leader -> Follower: AppendEntries
        Leader, Follower: write the entry to the WAL, in parallel
        Follower --> Leader: acknowledgment
        Leader: commit and apply
        Leader --> Receiving node: results
        Receiving node --> Client: 201 Created
        Leader -> Follower: commit index
        Follower: apply
    """,
    "read": """
        A linearizable read on the leader and on a follower
        Client | Follower | Leader
        == Read on the leader
        Client -> Leader: GET /v1/keys/k
        Leader: record the commit index
        Leader -> Follower: confirm leadership
        Follower --> Leader: acknowledgment
        Leader: apply up to that index, read
        Leader --> Client: 200 OK
        == Read on a follower
        Client -> Follower: GET /v1/keys/k
        Follower -> Leader: request a read index
        Leader --> Follower: commit index
        Follower: apply up to that index, read
        Follower --> Client: 200 OK
    """,
    "failover": """
        The election of a new leader after a crash
        Client | n2 (follower) | n3 (follower) | n1 (leader)
        n1 (leader): crashes
        n2 (follower), n3 (follower): connections to n1 close
        Client -> n2 (follower): request
        n2 (follower): queue the request
        n2 (follower) -> n3 (follower): PreVote
        n3 (follower) --> n2 (follower): granted
        n2 (follower) -> n3 (follower): RequestVote, next term
        n3 (follower) --> n2 (follower): granted
        n2 (follower): become leader
        n2 (follower) -> n3 (follower): AppendEntries: no-op
        n3 (follower) --> n2 (follower): acknowledgment
        n2 (follower): commit, serve requests
        n2 (follower) --> Client: response
    """,
    "replica-move": """
        The move of a replica from n3 to n4
        Controller | Group leader | n4 (target) | n3 (source)
        Controller: plan the next move
        Controller, n4 (target): divide the memory of n4 into one more share
        Controller -> Group leader: replace n3 with n4
        Group leader -> n4 (target): snapshot or log entries
        n4 (target): catch up as a learner
        n4 (target) --> Group leader: acknowledgment
        Group leader: commit: add voter n4
        Group leader: commit: remove voter n3
        Group leader -> n3 (source): status report
        n3 (source): delete the replica
        Group leader -> Controller: status report
    """,
    "transaction": """
        A transaction on keys of two groups
        Client | Coordinator | Group A | Group B
        Client -> Coordinator: atomic batch
        == Phase 1: vote
        Coordinator -> Group A: operations of group A
        Coordinator -> Group B: operations of group B
        Group A, Group B: log entry: evaluate, lock the keys, vote
        Group A --> Coordinator: yes, with results
        Group B --> Coordinator: yes, with results
        Coordinator: committed
        Coordinator --> Client: 200 OK
        == Phase 2: apply
        Coordinator -> Group A: commit
        Coordinator -> Group B: commit
        Group A, Group B: log entry: apply the writes, unlock the keys
    """,
}
"""Sequence diagrams by file name. See ``sequence`` for the syntax."""


def text(x: float, y: float, label: str, color: str = INK, *, bold: bool = False) -> str:
    """Return a label that is centered on a point."""
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:g}" y="{y + 5:g}" fill="{color}"{weight}>{escape(label)}</text>'


def rectangle(x: float, y: float, width: float, height: float, fill: str, stroke: str) -> str:
    """Return a rectangle that is centered on a point."""
    return (
        f'<rect x="{x - width / 2:g}" y="{y - height / 2:g}" width="{width:g}" height="{height:g}"'
        f' rx="5" fill="{fill}" stroke="{stroke}"/>'
    )


def box(x: float, y: float, width: float, label: str, fill: str, height: float = 32) -> str:
    """Return a labeled rectangle that is centered on a point."""
    label_color = WHITE if fill == BLUE else INK
    stroke = BLUE if fill in (BLUE, LIGHT_BLUE) else GRAY
    return rectangle(x, y, width, height, fill, stroke) + text(x, y, label, label_color)


def arrow(x1: float, y1: float, x2: float, y2: float, *, dashed: bool = False) -> str:
    dashes = ' stroke-dasharray="5 4"' if dashed else ""
    return (
        f'<path d="M{x1:g} {y1:g}L{x2:g} {y2:g}" stroke="{INK}" stroke-width="1.3"{dashes}'
        ' marker-end="url(#head)"/>'
    )


def document(title: str, height: float, elements: list[str]) -> str:
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height:g}"'
        f' viewBox="0 0 {WIDTH} {height:g}" role="img" font-family="Helvetica, Arial, sans-serif"'
        ' font-size="14" text-anchor="middle">',
        f"<title>{escape(title)}</title>",
        "<!-- Generated by python -m tests.docs.diagrams -->",
        '<marker id="head" viewBox="0 0 10 10" refX="10" refY="5" markerWidth="7" markerHeight="7"'
        f' orient="auto"><path d="M0 0L10 5L0 10z" fill="{INK}"/></marker>',
        f'<rect width="100%" height="100%" rx="6" fill="{WHITE}"/>',
        *elements,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def architecture() -> str:
    """Return the overview of a three-node cluster."""
    columns = (225, 455, 685)
    middle = 455
    span = 650
    elements = []
    for number, (x, protocol) in enumerate(
        zip(columns, ("HTTP", "Redis", "memcached"), strict=True), 1
    ):
        elements += [
            box(x, 34, 170, f"{protocol} clients", WHITE),
            arrow(x, 50, x, 72),
            arrow(x, 100, x, 122),
            rectangle(x, 287, 210, 330, LIGHT_GRAY, GRAY),
            text(x, 141, f"Node n{number}", bold=True),
            box(x, 176, 190, "HTTP, Redis, memcached", WHITE),
            arrow(x, 192, x, 216),
            arrow(x, 248, x, 274),
        ]
    elements += [
        box(middle, 86, span, "Any node accepts requests for any key", WHITE, 28),
        box(middle, 232, span, "key → one of 16,384 hash slots → Raft group", YELLOW),
        text(60, 34, "Clients", bold=True),
        text(60, 176, "Front ends", bold=True),
        text(60, 232, "Routing", bold=True),
    ]
    for group in range(3):
        y = 298 + 60 * group
        elements += [
            rectangle(middle, y, span, 48, WHITE, BLUE),
            text(60, y, f"Raft group {group}", bold=True),
        ]
        for x in columns:
            if x == columns[0]:
                elements.append(box(x, y, 130, "Leader", BLUE))
                continue
            elements.append(box(x, y, 130, "Follower", LIGHT_BLUE))
    caption = "Each group has its own log. Groups with the same replicas share a leader."
    elements.append(text(middle, 474, caption))
    return document("Architecture of a three-node raftcache cluster", 496, elements)


def sequence(source: str) -> str:
    """Return a sequence diagram.

    Args:
        source: The title, the participants separated by ``|``, and one step per line:
            ``A -> B: request``, ``B --> A: response``, ``A: note``, ``A, B: note that spans both``
            or ``== heading``.
    """
    title, header, *steps = (line.strip() for line in source.strip().splitlines())
    names = header.split(" | ")
    spacing = WIDTH / len(names)
    column = {name: spacing * (i + 0.5) for i, name in enumerate(names)}
    elements = [box(x, 32, 150, name, BLUE) for name, x in column.items()]
    y = 78
    for step in steps:
        subject, _, label = step.partition(": ")
        width = len(label) * CHARACTER_WIDTH
        if step.startswith("== "):
            elements += [
                rectangle(WIDTH / 2, y, WIDTH - 30, 26, LIGHT_BLUE, LIGHT_BLUE),
                text(WIDTH / 2, y, step[3:], bold=True),
            ]
        elif "->" in subject:
            start, end = (column[name] for name in subject.replace("-->", "->").split(" -> "))
            x = start + (spacing if end > start else -spacing) / 2
            elements += [
                text(x, y - 4, label),
                arrow(start, y + 9, end, y + 9, dashed="-->" in subject),
            ]
        else:
            xs = [column[name] for name in subject.split(", ")]
            width = max(width + 28, xs[-1] - xs[0] + 60)
            elements.append(box((xs[0] + xs[-1]) / 2, y, width, label, YELLOW, 26))
        y += 36
    lifelines = [f'<path d="M{x:g} 48V{y - 14}" stroke="{GRAY}"/>' for x in column.values()]
    return document(title, y, lifelines + elements)


def diagrams() -> dict[str, str]:
    """Return the content of each diagram by file name."""
    sequences = {f"{name}.svg": sequence(source) for name, source in SEQUENCES.items()}
    return {"architecture.svg": architecture(), **sequences}


if __name__ == "__main__":
    for file_name, content in diagrams().items():
        (IMAGES / file_name).write_text(content)
