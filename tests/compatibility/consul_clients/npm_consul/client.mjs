// Shared by all test files: a client for the agent at CONSUL_HTTP_HOST, and a watch that records its changes.

import Consul from "consul";

const TIMEOUT_MS = 10000;

export const consul = new Consul({ host: process.env.CONSUL_HTTP_HOST, port: 8500 });

/** Poll `condition` until it returns a truthy value, and return this value. */
export async function until(condition, description) {
  const end = Date.now() + TIMEOUT_MS;
  for (;;) {
    const found = await condition();
    if (found) return found;
    if (Date.now() > end) throw new Error(`timed out waiting for ${description}`);
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

/** Watch that records all changes and errors. It ends with the test `t`. */
export class RecordedWatch {
  constructor(t, method, options) {
    this.changes = [];
    this.errors = [];
    this._waiters = [];
    this._watch = consul.watch({ method, options, backoffFactor: 10, maxAttempts: 3 });
    this._watch.on("change", (data) => this._add(data));
    this._watch.on("error", (error) => this.errors.push(error));
    t.after(() => this._watch.end());
  }

  /** Wait for the change with the number `count`, starting at 1, and return its data. */
  change(count) {
    if (this.changes.length >= count) return Promise.resolve(this.changes[count - 1]);
    return new Promise((resolve, reject) => {
      const failure = () => reject(new Error(`timed out waiting for change ${count}; errors: ${this.errors}`));
      const timer = setTimeout(failure, TIMEOUT_MS);
      this._waiters.push({ count, resolve, timer });
    });
  }

  _add(data) {
    this.changes.push(data);
    const due = this._waiters.filter((waiter) => waiter.count <= this.changes.length);
    this._waiters = this._waiters.filter((waiter) => waiter.count > this.changes.length);
    for (const waiter of due) {
      clearTimeout(waiter.timer);
      waiter.resolve(this.changes[waiter.count - 1]);
    }
  }
}
