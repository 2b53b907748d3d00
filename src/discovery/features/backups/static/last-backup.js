/** @file The last backup of each server that makes backups, on the page Cluster. */
import { Fact, Statement } from "../../ui/static/cluster/fact.js";
import { Off } from "../../ui/static/components/parts.js";
import { now } from "../../ui/static/core/api.js";
import { atTime, count, duration, size } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";

/** The limit of the alert `DiscoveryBackupOverdue`. A backup is overdue while it runs, too. */
const TOLERATED_SECONDS = 15 * 60;

function findProblem({ Failures, OverdueSeconds }) {
  if (Failures) return ["critical", `${count(Failures, "attempt has", "attempts have")} failed. Its log has the reason.`];
  if (OverdueSeconds > TOLERATED_SECONDS) return ["warning", `The next one is ${duration(OverdueSeconds * 1000)} overdue.`];
  return ["passing", ""];
}

function renderBackup({ Name, Backup }) {
  const [state, problem] = findProblem(Backup);
  const savedAt = Backup.SavedAt * 1000;
  const saved = `saved ${size(Backup.SizeBytes)}${atTime(savedAt)}, ${duration(now() - savedAt)} ago`;
  return html`<${Statement} state=${state}>${Name} ${savedAt ? saved : "has saved no backup yet"}. ${problem}<//>`;
}

export default function LastBackup({ reports }) {
  const active = reports.filter((report) => report.Backup).sort((a, b) => a.Name.localeCompare(b.Name));
  const fallback = reports.every((report) => report.HasReplied)
    ? html`<${Off} text="No server makes backups. Enable them with" setting='backup { directory = "/backups" }' />`
    : html`<${Statement} state="warning">Unknown. No server that replies makes backups.<//>`;
  return html`<${Fact} title="Last backup">${active.length ? active.map(renderBackup) : fallback}<//>`;
}
