/** @file Causes of gaps in the history. */
const GAP_CAUSES = {
  not_started: "The history begins later.",
  agent_down: "The recording agent was stopped.",
  no_servers: "The recording agent had no contact to the servers.",
  snapshot: "The state was replaced by a snapshot.",
  too_many_changes: "There were too many changes.",
  overwritten: "The key had too many versions.",
  disk_full: "The disk of the history was full.",
  file_error: "The history could not be written.",
  permission_denied: "The history's token was missing a permission.",
  size_limit: "The history has reached its size limit.",
};

/** Return the sentence for the `Reason` of a gap. A newer server may have further reasons. */
export const describeGap = (reason) => GAP_CAUSES[reason] ?? `The reason is ${reason}.`;
