/** @file Descriptions of the reasons for gaps in the history. */
const GAP_CAUSES = {
  not_started: "The history begins later.",
  agent_down: "The recording agent was stopped.",
  no_servers: "The servers had no leader, or the recording agent could not reach them.",
  snapshot: "The state was replaced by a snapshot.",
  too_many_changes: "There were too many changes.",
  overwritten: "The key had too many versions.",
  disk_full: "The recording agent's disk was full.",
  file_error: "The history could not be written.",
  permission_denied: "The history's token was missing a permission.",
  size_limit: "The history reached its size limit.",
};

/** Return a sentence that explains a gap's `Reason`. A newer server may send reasons that are not listed here. */
export const describeGap = (reason) => GAP_CAUSES[reason] ?? `The reason is ${reason}.`;
