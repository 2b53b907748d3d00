/** @file Whether a secondary datacenter has current copies of the data of the primary one. */
import { capitalize, duration, listNames } from "../core/format.js";
import { html } from "../core/html.js";
import { Fact, Statement } from "./fact.js";

const MAX_LAG_SECONDS = 300;

const formatLag = (replications) => duration(1000 * Math.max(...replications.map(({ LagSeconds }) => LagSeconds)));

export function Replication({ reports }) {
  const report = reports.find((each) => each.Replication)?.Replication;
  if (!report) return null;
  const { PrimaryDatacenter: primary, Replications: all } = report;
  if (report.IsPrimaryReplaced) {
    const text = `${primary} is a different or empty cluster, so this datacenter keeps its copies.`;
    const advice = `If it lost its data, restore a backup there, losing later changes. Or accept it, losing the copies:`;
    return html`
      <${Fact} title="Replication">
        <${Statement} state="critical">${text} ${advice} <code>discovery operator replication accept-primary</code><//>
      <//>`;
  }
  const behind = all.filter((each) => each.Error || each.LagSeconds > MAX_LAG_SECONDS);
  const current = all.filter((each) => !behind.includes(each));
  const listKinds = (replications) =>
    capitalize(
      listNames(
        replications.map(({ Kind }) => Kind),
        all.length,
      ),
    );
  const describe = (error) => {
    const affected = behind.filter((each) => each.Error === error);
    return `${listKinds(affected)} are up to ${formatLag(affected)} behind ${primary}${error && `: ${error}`}.`;
  };
  const errors = [...new Set(behind.map((each) => each.Error))];
  const describeCurrent = () => `${listKinds(current)} matched ${primary} within the last ${formatLag(current)}.`;
  return html`
    <${Fact} title="Replication">
      ${errors.map((error) => html`<${Statement} state="warning">${describe(error)}<//>`)}
      ${current.length > 0 && html`<${Statement}>${describeCurrent()}<//>`}
    <//>`;
}
