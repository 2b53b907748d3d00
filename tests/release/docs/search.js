// Usage: node search.js SITE QUERY... Run the search worker of a built site, with the messages that its pages send.
// Print the results of each query as JSON: a list of pages, each as the locations of its matching sections, the best first.
const fs = require("node:fs");
const path = require("node:path");

const SETUP = 0;
const QUERY = 2;
const [site, ...queries] = process.argv.slice(2);

let receive, reply;
globalThis.self = globalThis;
globalThis.addEventListener = (_type, listener) => (receive = listener);
globalThis.postMessage = (message) => (reply = message);

async function send(type, data) {
  await receive({ data: { type, data } });
  return reply.data;
}

async function main() {
  const workers = path.resolve(site, "assets/javascripts/workers");
  require(path.join(workers, fs.readdirSync(workers).find((name) => /^search\..*\.js$/.test(name))));
  const index = JSON.parse(fs.readFileSync(path.join(site, "search/search_index.json"), "utf8"));
  await send(SETUP, { ...index, options: { suggest: false } });
  const results = {};
  for (const query of queries) {
    const { items } = await send(QUERY, query);
    results[query] = items.map((sections) => sections.map((section) => section.location));
  }
  console.log(JSON.stringify(results));
}

main();
