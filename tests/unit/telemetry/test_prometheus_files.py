"""Alert rules, the dashboard in `deploy/prometheus`, and the page of metrics, as Prometheus itself reads them."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from dbgrains import Cluster, Grain
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.telemetry.metrics import METRICS
from dbgrains.telemetry.prometheus import page

pytestmark = pytest.mark.slow

DEPLOY = Path(__file__).parents[3] / "deploy" / "prometheus"
VARIABLES = {"$cluster": "shop", "$__rate_interval": "1m", "$__range": "1h"}
"""Values that Grafana puts into queries."""

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed; Debian's package `prometheus` has it"
)


def promtool(*arguments: str | Path, given: bytes = b"") -> str:
    """Run promtool, and return the problems that it reports."""
    done = subprocess.run(["promtool", *arguments], input=given, capture_output=True, timeout=60, check=False)
    return "" if done.returncode == 0 else (done.stdout + done.stderr).decode()


def queries() -> list[str]:
    """The queries of the dashboard, as Prometheus gets them."""
    dashboard: dict[str, Any] = json.loads((DEPLOY / "grafana.json").read_text(encoding="utf-8"))
    found = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    for name, value in VARIABLES.items():
        found = [query.replace(name, value) for query in found]
    return found


def test_dashboard_metrics_and_labels_exist():
    labels = {metric.name: {"cluster", "instance", *metric.labels.split(", ")} for metric in METRICS}

    for query in queries():
        names = {re.sub("_(total|bucket|count|sum)$", "", name) for name in re.findall(r"\bdbgrains_\w+", query)}
        assert names <= labels.keys(), query
        used = re.findall(r"(\w+)=", query) + re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", query)))
        assert set(used) - {"le"} <= set.intersection(*(labels[name] for name in names)), query


@needs_promtool
def test_rules_and_queries_parse(tmp_path: Path):
    recorded = [{"record": f"query:{number}", "expr": query} for number, query in enumerate(queries())]
    (tmp_path / "dashboard.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": recorded}]}))

    assert promtool("check", "rules", DEPLOY / "rules.yml", tmp_path / "dashboard.yml") == ""


@needs_promtool
def test_alerts_fire_as_intended(tmp_path: Path):
    def series(text: str, values: str) -> dict[str, str]:
        return {"series": text, "values": values}

    def alert(name: str, minutes: int, summary: str = "", **labels: str) -> dict[str, Any]:
        fired = {"exp_labels": {"cluster": "shop", **labels}, "exp_annotations": {"summary": summary}}
        return {"alertname": name, "eval_time": f"{minutes}m", "exp_alerts": [fired] if summary else []}

    inputs = [
        series('dbgrains_members{cluster="shop", instance="a", state="active"}', "3x10"),
        series('dbgrains_members{cluster="shop", instance="b", state="active"}', "3x4 2x5"),
        series('dbgrains_event_loop_lag_seconds{cluster="shop", instance="a"}', "0.1x10"),
        series('dbgrains_event_loop_lag_seconds{cluster="shop", instance="b"}', "0.4x10"),
        series('dbgrains_database_memory_ratio{cluster="shop", instance="a"}', "0.7x4 0.85x5"),
        series('dbgrains_memory_limit_bytes{cluster="shop", instance="a"}', "100x15"),
        series('dbgrains_memory_used_bytes{cluster="shop", instance="a"}', "70x6 90x8"),
        series('dbgrains_activations_evicted_total{cluster="shop", instance="a", kind="cart"}', "0x6 9x8"),
        series('dbgrains_storage_available{cluster="shop", instance="a"}', "1 0x9"),
        *(
            series(f'dbgrains_jobs_{problem}{{cluster="shop", instance="{instance}"}}', "0 2x15")
            for problem in ("failed", "without_method", "overdue")
            for instance in "ab"
        ),
        series('dbgrains_jobs_backlog_age_seconds{cluster="shop", instance="a"}', "0+60x15"),
        series('dbgrains_jobs_backlog_age_seconds{cluster="shop", instance="b"}', "200x15"),
        series('dbgrains_save_overdue_seconds{cluster="shop", instance="a"}', "1x4 30x5"),
        series('dbgrains_calls_shed_total{cluster="shop", instance="a", kind="cart"}', "0+60x15"),
        series('dbgrains_workflow_runs{cluster="shop", workflow="order.fulfil", state="waiting"}', "9x9"),
        series('dbgrains_workflow_runs{cluster="shop", workflow="order.fulfil", state="blocked"}', "0 0 2x7"),
        series('dbgrains_workflow_runs{cluster="shop", workflow="order.fulfil", state="declined"}', "5x15"),
        series('dbgrains_workflow_runs{cluster="shop", workflow="order.fulfil", state="failing"}', "0 3x15"),
    ]
    running = series('dbgrains_cluster_state{cluster="shop", instance="a", state="running"}', "1x4 _x20")
    expected = [
        alert("DbgrainsNoMembers", 4),
        {
            **alert("DbgrainsNoMembers", 15, "No process is part of any cluster, or Prometheus reaches none"),
            "exp_alerts": [
                {
                    "exp_labels": {"severity": "critical"},
                    "exp_annotations": {"summary": "No process is part of any cluster, or Prometheus reaches none"},
                }
            ],
        },
        alert(
            "DbgrainsJobsFailed",
            1,
            "4 jobs of shop have no attempts left: see dbgrains reminders --failed",
            severity="warning",
        ),
        alert("DbgrainsJobsWithoutMethod", 9),
        alert(
            "DbgrainsJobsWithoutMethod",
            12,
            "4 jobs of shop name a method that no member has: see dbgrains doctor",
            severity="warning",
        ),
        alert("DbgrainsSavesOverdue", 4),
        alert(
            "DbgrainsSavesOverdue", 7, "save_later is overdue in shop: check the database and CPU", severity="warning"
        ),
        alert("DbgrainsCallsShed", 4),
        alert(
            "DbgrainsCallsShed", 9, "shop keeps shedding calls: add members or database capacity", severity="warning"
        ),
        alert("DbgrainsBacklogOld", 7),
        alert("DbgrainsBacklogOld", 9, "Due work of shop has waited for 9m 0s: see dbgrains jobs", severity="warning"),
        alert("DbgrainsRedisAlmostFull", 4),
        alert(
            "DbgrainsRedisAlmostFull",
            7,
            "Redis of shop uses 85% of maxmemory: raise it, or delete data",
            severity="warning",
        ),
        alert("DbgrainsMemberAlmostFull", 6),
        alert(
            "DbgrainsMemberAlmostFull",
            13,
            "a uses 90% of its memory: if its grains grow in number, set idle_timeout_s, or add members",
            severity="warning",
            instance="a",
        ),
        alert("DbgrainsGrainsEvicted", 6),
        alert(
            "DbgrainsGrainsEvicted",
            8,
            "Full members of shop evict grains of kind cart: set idle_timeout_s, or add members",
            severity="warning",
            kind="cart",
        ),
        alert("DbgrainsJobsOverdue", 9),
        alert("DbgrainsJobsOverdue", 12, "4 jobs of shop are overdue: see dbgrains doctor", severity="warning"),
        alert("DbgrainsWorkflowRunsNeedRepair", 1),
        alert(
            "DbgrainsWorkflowRunsNeedRepair",
            3,
            "2 blocked runs of order.fulfil: see dbgrains workflows",
            severity="warning",
            workflow="order.fulfil",
            state="blocked",
        ),
        alert("DbgrainsWorkflowRunsStuck", 9),
        alert(
            "DbgrainsWorkflowRunsStuck",
            12,
            "3 failing runs of order.fulfil: see dbgrains workflows",
            severity="warning",
            workflow="order.fulfil",
            state="failing",
        ),
        alert("DbgrainsMembersDisagree", 4),
        alert("DbgrainsMembersDisagree", 9, "Processes of shop see different numbers of members", severity="warning"),
        alert(
            "DbgrainsEventLoopSlow",
            5,
            "Event loop lag on b is 0.4 s: blocking code or CPU overload",
            severity="warning",
            instance="b",
        ),
        alert(
            "DbgrainsNoNewGrains",
            5,
            "a cannot activate grains of shop: check the database",
            severity="critical",
            instance="a",
        ),
    ]
    test = {
        "rule_files": [str(DEPLOY / "rules.yml")],
        "tests": [{"interval": "1m", "input_series": [running, *inputs], "alert_rule_test": expected}],
    }
    (tmp_path / "test.yml").write_text(json.dumps(test))

    assert promtool("test", "rules", tmp_path / "test.yml") == ""


class Till(Grain):
    async def pay(self) -> None: ...


@needs_promtool
async def test_metrics_pass_promtool_lint():
    async with Cluster("shop", kinds=[Till], extensions=[CallMetrics()]) as cluster:
        await cluster.grain(Till, "1").pay()
        text = page(cluster)

    assert promtool("check", "metrics", given=text) == ""
