"""ACL enforcement and the ACL API."""
