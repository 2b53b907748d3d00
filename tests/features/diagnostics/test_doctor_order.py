"""The rule by which `doctor` orders its findings."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.features.diagnostics.doctor.examine import order_findings
from discovery.features.diagnostics.doctor.findings import Finding, Level

CAUSE = Finding(Level.ERROR, "cause")
SYMPTOM = Finding(Level.ERROR, "symptom", is_symptom=True)
UNFINISHED = Finding(Level.ERROR, "unfinished", is_inconclusive=True)
FAILURE = Finding(Level.WARNING, "failure", is_failure=True)
RISK = Finding(Level.WARNING, "risk")
PRECEDENCE = ((CAUSE, SYMPTOM), (UNFINISHED,), (FAILURE,), (RISK,), (Finding(Level.SKIPPED, ""),), (Finding(Level.OK, ""),))


@given(st.lists(st.sampled_from([finding for group in PRECEDENCE for finding in group]), min_size=1))
def test_earliest_of_the_most_severe_findings_is_first(findings: list[Finding]) -> None:
    entries = [(str(number), finding) for number, finding in enumerate(findings)]
    report = order_findings(entries)
    assert report[0] == next(entry for group in PRECEDENCE for entry in entries if entry[1] in group)
    assert {topic: finding.text for topic, finding in report} == {topic: finding.text for topic, finding in entries}
    assert all(finding == CAUSE for _, finding in report[1:] if finding.level is Level.ERROR)
