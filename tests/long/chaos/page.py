"""The report of a proof, as one HTML file: the injected faults, the clients' results, and the checks."""

import html
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from tests.long.chaos.history import History, Judgement, Operation, first_unexplained
from tests.long.chaos.judge import Call
lazy from tests.long.chaos.proof import Run

WIDTH = 960
LABELS = 110
"""The part of a picture's width that names its lines."""

PICTURES_MAX = 5
"""Of violations in one cluster; the others are named."""

AROUND_S = 3.0
"""What a picture of a violation shows before and after it, if nothing else is said."""

COLOURS = ("#3b76af", "#b07a2e", "#4f9158", "#8a63a8", "#3f9a9a", "#a3567f", "#77803a", "#6b6f7a")

SEEN = {
    "ok": "answered",
    "not_started": "refused: the call has not begun",
    "rejected": "refused: the call has not begun",
    "may_have_run": "no answer: the call may have run",
    "ran": "failed: the call has run",
    "undocumented": "an error that is not documented",
}

STYLE = """
:root { color-scheme: light dark; --line: #8886; --bad: #d1242f; --good: #1a7f37; --soft: #8882 }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 1000px; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.5rem } h2 { font-size: 1.15rem; margin-top: 2.5rem } h3 { font-size: 1rem }
table { border-collapse: collapse; margin: .5rem 0 } td, th { padding: .15rem .8rem .15rem 0; text-align: left }
tr + tr { border-top: 1px solid var(--line) } .figure { text-align: right }
svg { width: 100%; height: auto } text { font: 11px system-ui, sans-serif; fill: currentColor }
.bad { color: var(--bad); font-weight: 600 } .good { color: var(--good); font-weight: 600 }
pre { background: var(--soft); padding: .6rem; overflow-x: auto }
"""


def write_page(path: Path, runs: Sequence[Run], about: Mapping[str, str]) -> None:
    """`about` holds labels and values that describe how to reproduce the run."""
    wrong = [run for run in runs if not run.is_right]
    calls = sum(len(run.calls) for run in runs)
    faults = sum(len(run.faults) for run in runs)
    verdict = (
        f'<p class="bad">{len(wrong)} of {len(runs)} clusters broke a promise.</p>'
        if wrong
        else '<p class="good">No promise was broken.</p>'
    )
    parts = [
        "<h1>dbgrains: what was done to clusters, and what their clients saw</h1>",
        verdict,
        f"<p>Clusters of member processes, one after another: {len(runs)}. Faults: {faults}. Calls: {calls:,}.</p>",
        *(_violations(run) for run in wrong),
        EXPLANATION,
        "<h2>How to repeat it</h2>",
        table([(name, f"<code>{html.escape(text)}</code>") for name, text in about.items()]),
        "<p>The seed draws the faults and the amounts. When a process runs is up to the machine, so no two runs are "
        "the same.</p>",
        *(_chapter(run) for run in runs),
    ]
    path.write_text(document("dbgrains: a proof", parts))


EXPLANATION = """<h2>What was checked</h2>
<p><b>One activation at a time.</b> Half of the grains count in memory. Each answer has the token of the activation, and
how far it has counted. A new activation begins at one, under a larger token. If two acted at once, one would answer
after the other has, under the smaller token. Each turn is also written down by the member that runs it, and compared in
the same way.</p>
<p><b>No change is lost or made twice.</b> The other half are accounts. Clients put money in, and send it from one
account to another. Each answer says how many changes there were, and what is in the account. In the end the whole
account is read: calls that got no answer are in it once or not at all, and money that was sent has arrived once.</p>
<p>The answers of each grain are right if there is an order of its calls that explains them all, in which no call stands
before one that had ended when it began. Two programs look for such an order:
<a href="https://github.com/anishathalye/porcupine">porcupine</a>, and one of dbgrains.</p>
<p><b>The bank is audited instead.</b> Money is conserved, each acknowledged deposit and transfer is applied once, each
idempotency key has one answer, each saga completes or compensates, and the ledger has exactly the entries of the
accounts.</p>"""


# --- one cluster ------------------------------------------------------------------------------------------


def _chapter(run: Run) -> str:
    outcomes = Counter(SEEN.get(call.outcome.rpartition(":")[2], call.outcome) for call in run.calls)
    silent = max((hurt.answered_s for hurt in run.faults), default=0.0)
    faults = [
        (f"{hurt.began - run.began:.0f} s", hurt.fault.name, html.escape(hurt.detail),
         f"{hurt.healed - hurt.began:.1f} s", f"{hurt.answered_s:.1f} s")
        for hurt in run.faults
    ]  # fmt: skip
    return "".join(
        [
            f"<h2>{html.escape(str(run.setting))}</h2>",
            _timeline(run),
            table([(name, f"{count:,}") for name, count in outcomes.most_common()]),
            f"<p>After each fault all grains answered again, at the latest {silent:.1f} s after it had ended.</p>"
            if silent < math.inf
            else '<p class="bad">After a fault some grains did not answer again.</p>',
            f"<p>{_verdicts(run)}</p>",
            f"<details><summary>{len(faults)} faults</summary>",
            table(faults, ("at", "what", "", "for", "all grains answered after")),
            "</details>",
        ]
    )


def _verdicts(run: Run) -> str:
    if run.audited:
        return f"{run.audited} were audited: {len(run.broken)} violations."
    operations = sum(len(judgement.history.operations) for judgement in run.judgements)
    said = [f"{len(run.judgements)} histories with {operations:,} operations."]
    for name, verdicts in (
        ("porcupine", [judgement.porcupine for judgement in run.judgements]),
        ("the checker of dbgrains", [judgement.ours for judgement in run.judgements]),
    ):
        counts = Counter(verdicts)
        open_ = f", {counts[None]} not judged" if counts[None] else ""
        css = "bad" if counts[False] else "good" if counts[True] else ""
        said.append(f'{name}: <span class="{css}">{counts[True]} right, {counts[False]} wrong{open_}</span>.')
    return " ".join(said)


def _timeline(run: Run) -> str:
    """Faults above, answers below."""
    length = max(run.ended - run.began, 1.0)
    scale = (WIDTH - LABELS) / length
    shapes = []
    for hurt in run.faults:
        row = int(hurt.fault.is_of_database)
        begins, lasts = LABELS + (hurt.began - run.began) * scale, max((hurt.healed - hurt.began) * scale, 3)
        shapes.append(_box(begins, 4 + 18 * row, lasts, 14, COLOURS[row], str(hurt)))
    answered, failed = _per_second(run, ok=True), _per_second(run, ok=False)
    most = max([*answered.values(), *failed.values(), 1])
    for counts, colour, foot in ((answered, COLOURS[2], 100), (failed, "var(--bad)", 145)):
        for second, count in counts.items():
            height = max(count / most * (50 if foot == 100 else 35), 1.5)
            title = f"{count} in second {second}"
            shapes.append(_box(LABELS + second * scale, foot - height, max(scale, 0.8), height, colour, title))
    for second in range(0, int(length) + 1, max(10, int(length / 100) * 10)):
        shapes.append(f'<text x="{LABELS + second * scale:.0f}" y="160">{second} s</text>')
    return _svg(165, {15: "members", 33: "database", 85: "calls answered", 135: "calls failed"}, shapes)


def _per_second(run: Run, *, ok: bool) -> Counter[int]:
    return Counter(int(call.ended - run.began) for call in run.calls if call.ok is ok and call.ended >= run.began)


# --- violations -------------------------------------------------------------------------------------------


def _violations(run: Run) -> str:
    wrong = [judgement for judgement in run.judgements if judgement.is_wrong]
    pictures = [_picture(run, judgement) for judgement in wrong[:PICTURES_MAX]]
    others = [f"{judgement.history.identity} ({judgement.history.model})" for judgement in wrong[PICTURES_MAX:]]
    broken = [*run.broken[: 4 * PICTURES_MAX], *([f"also wrong: {', '.join(others)}"] if others else [])]
    listed = "".join(f"<li>{html.escape(text)}</li>" for text in broken)
    return f"<h2>{html.escape(str(run.setting))}</h2>{''.join(pictures)}<ul>{listed}</ul>"


def _picture(run: Run, judgement: Judgement) -> str:
    """The calls of one grain, centered on the response that violates linearizability."""
    history = judgement.history
    found = first_unexplained(history)
    middle = found.ended / 1e6
    calls = [call for call in run.calls if call.identity == history.identity]
    guilty = min(calls, key=lambda call: abs(call.ended - middle))
    first, last = middle - AROUND_S, middle + AROUND_S
    scale = (WIDTH - LABELS) / (last - first)
    shown = [call for call in calls if call.ended > first and call.begun < last]
    members = list(dict.fromkeys(call.member for call in shown if call.ok))
    clients = sorted({call.client for call in shown})
    shapes, bottom = [], 46 + 30 * len(clients)
    for hurt in run.faults:
        if hurt.healed > first and hurt.began < last:
            begins = LABELS + max(hurt.began - first, 0.0) * scale
            ends = LABELS + min(hurt.healed - first, last - first) * scale
            shapes.append(_box(begins, 4, max(ends - begins, 3), 14, "#8885", str(hurt)))
            shapes.append(f'<text x="{begins + 3:.0f}" y="15">{html.escape(str(hurt))}</text>')
    for call in shown:
        top = 28 + 30 * clients.index(call.client)
        begins = LABELS + max(call.begun - first, 0.0) * scale
        ends = LABELS + min(call.ended - first, last - first) * scale
        colour = "#8888" if not call.ok else COLOURS[members.index(call.member) % len(COLOURS)]
        said = f"{call.value} under token {call.token} by {call.member}" if call.ok else call.outcome
        shapes.append(_box(begins, top, max(ends - begins, 3), 14, "var(--bad)" if call is guilty else colour, said))
        if call.ok:
            shapes.append(f'<text x="{begins:.0f}" y="{top + 25}">{call.value}</text>')
    for number, member in enumerate(members):
        colour = COLOURS[number % len(COLOURS)]
        shapes.append(_box(LABELS + 170 * number, bottom - 8, 10, 10, colour, member))
        shapes.append(f'<text x="{LABELS + 170 * number + 14}" y="{bottom + 1}">{html.escape(_short(member))}</text>')
    lines = {15: "faults", **{39 + 30 * number: client for number, client in enumerate(clients)}, bottom + 1: "member"}
    return f"<h3>{html.escape(_why(history, found, calls, guilty))}</h3>{_svg(bottom + 8, lines, shapes)}"


def _why(history: History, found: Operation, calls: Sequence[Call], guilty: Call) -> str:
    identity = history.identity
    if history.model == "account":
        changes, balance = found.answer
        answer = "what was read in the end" if found is history.operations[-1] else "the red answer"
        return f"{identity}: no order of the changes explains {answer} (changes: {changes}, balance: {balance})"
    before = max(
        (call for call in calls if call.ok and call.ended < guilty.begun),
        key=lambda call: (call.token, call.value),
        default=guilty,
    )
    if (before.token, before.value) <= (guilty.token, guilty.value):
        return f"{identity} has answered {guilty.value} under token {guilty.token} twice"
    return (
        f"{identity} was active twice: {_short(guilty.member)} answered {guilty.value} under token {guilty.token}, "
        f"in red, when {_short(before.member)} had answered {before.value} under token {before.token}"
    )


def _short(member: str) -> str:
    """The node, and the end of the id, which differs for each incarnation."""
    return f"{member.partition('.')[0]} ({member[-4:]})"


# --- HTML -------------------------------------------------------------------------------------------------


def document(title: str, parts: Iterable[str]) -> str:
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f'<meta name="viewport" content="width=device-width"><style>{STYLE}</style>{"".join(parts)}</html>\n'
    )


def table(rows: Iterable[Sequence[str]], heads: Sequence[str] = ()) -> str:
    head = f"<tr>{''.join(f'<th>{text}</th>' for text in heads)}</tr>" if heads else ""
    return f"<table>{head}{''.join(f'<tr>{_cells(row)}</tr>' for row in rows)}</table>"


def _cells(row: Sequence[str]) -> str:
    return "".join(f"<td>{text}</td>" for text in row)


def _svg(height: int, lines: Mapping[int, str], shapes: Iterable[str]) -> str:
    names = "".join(f'<text x="0" y="{y}">{html.escape(name)}</text>' for y, name in lines.items())
    return f'<svg viewBox="0 0 {WIDTH} {height}" role="img">{names}{"".join(shapes)}</svg>'


def _box(x: float, y: float, width: float, height: float, colour: str, title: str) -> str:
    return (
        f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{colour}">'
        f"<title>{html.escape(title)}</title></rect>"
    )
