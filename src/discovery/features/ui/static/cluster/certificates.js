/** @file The days left on the certificates of the servers. */
import { Off } from "../components/parts.js";
import { capitalize, count, listNames } from "../core/format.js";
import { html } from "../core/html.js";
import { Statement } from "./fact.js";

function describeDays(days) {
  if (days <= 0) return "has expired";
  return days < 1 ? "expires within a day" : `has ${count(Math.floor(days), "day")} left`;
}

/** `copies` are the same certificate, or certificates with the same name and days, on several servers. */
function renderCertificate(copies, serverCount) {
  const [{ File, Subject, DaysLeft, Action }] = copies;
  const servers =
    serverCount > 1 && copies.length === serverCount ? "all servers" : listNames(copies.map(({ server }) => server));
  const name = Subject.match(/(?:^|,)CN=([^,]+)/)?.[1] ?? (Subject || "A certificate");
  return html`
    <${Statement} state=${!Action ? "passing" : DaysLeft > 0 ? "warning" : "critical"}>
      ${name} ${describeDays(DaysLeft)}.${Action && ` ${capitalize(Action)}.`}
      <span class="quiet"> ${Action && File ? `${File} on` : "On"} ${servers}.</span>
    <//>`;
}

export function Certificates({ reports }) {
  const all = reports.flatMap(({ Name, Certificates }) => Certificates.map((each) => ({ ...each, server: Name })));
  all.sort((a, b) => Math.floor(a.DaysLeft) - Math.floor(b.DaysLeft) || a.server.localeCompare(b.server));
  const identify = ({ File, Subject, DaysLeft, Action }) => [Subject, Math.floor(DaysLeft), Action && File].join();
  const lines = [...Map.groupBy(all, identify).values()].map((copies) => renderCertificate(copies, reports.length));
  if (all.some(({ File }) => File)) return lines;
  return html`${lines}<${Off} text="The servers use no TLS. Create their certificates with" setting="discovery tls" />`;
}
