"""Every check runs without being asked for, and `make help` starts with the few that a contributor needs."""

import re
import subprocess

import yaml

from tests.architecture.source import ROOT

MEASUREMENTS_AND_TOOLS = {"bench-page", "peers", "mutants"}


def workflow(name):
    return yaml.safe_load((ROOT / ".github" / "workflows" / name).read_text(encoding="utf-8"))


def listed_by(*arguments):
    output = subprocess.run(["make", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return re.findall(r"^  (?:make )?([a-z-]+) ", output, re.MULTILINE)


def test_each_long_run_that_checks_a_guarantee_is_scheduled():
    scheduled = {job["target"] for job in workflow("weekly.yml")["jobs"]["make"]["strategy"]["matrix"]["include"]}
    rules = re.findall(r"^([a-z-]+):(.*)##", (ROOT / "tests" / "long.mk").read_text(encoding="utf-8"), re.MULTILINE)
    prerequisites = {word for target, words in rules if target in scheduled for word in words.split()}
    long_runs = set(listed_by("long"))

    assert scheduled <= long_runs
    assert long_runs - scheduled - prerequisites == MEASUREMENTS_AND_TOOLS


def test_pull_requests_run_the_gate_and_the_matrix_as_separate_jobs():
    ci = workflow("ci.yml")

    assert "pull_request" in ci[True]  # YAML reads the key `on` as true
    assert {".ci/run", ".ci/matrix"} <= {job["steps"][-1]["run"] for job in ci["jobs"].values()}


def test_help_shows_a_dozen_targets_and_leads_to_the_others():
    first, every = listed_by("help", "ARGS="), listed_by("help", "ARGS=all")
    phony = re.search(r"^\.PHONY: help (.*)", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)[1]

    assert len(first) <= 12
    assert {"demo", "test", "lint", "bench"} <= set(first)
    assert sorted(every) == sorted(phony.split())
