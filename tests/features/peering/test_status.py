"""The status of a peering across several streams."""

from discovery.features.peering.status import PeerStatus


def test_next_stream_starts_without_the_errors_of_the_last() -> None:
    status = PeerStatus()
    for _ in range(2):
        status.note_message()
        assert (status.is_connected, status.failure, status.describe_problems()) == (True, "", "")
        status.set_problem("import", "web", "too large")
        status.note_end()
        status.failure = "the stream has ended"


def test_solved_problem_leaves_that_of_another_source() -> None:
    status = PeerStatus()
    status.set_problem("import", "web", "too large")
    status.set_problem("export", "web", "rejected")
    assert status.describe_problems() == "too large (and other problems)"
    status.set_problem("import", "web", "")
    assert status.describe_problems() == "rejected"
    assert (status.list_subjects("import"), status.list_subjects("export")) == ([], ["web"])
