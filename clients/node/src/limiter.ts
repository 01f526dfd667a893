import { AsyncResource } from "node:async_hooks";

/** An asynchronous semaphore with a FIFO queue. A task has its permit until its promise resolves. */
export class Limiter {
  readonly #queued: (() => Promise<unknown>)[] = [];
  #permits: number;

  constructor(permits: number) {
    this.#permits = permits;
  }

  submit(task: () => Promise<unknown>): void {
    if (this.#permits === 0) {
      this.#queued.push(AsyncResource.bind(task)); // It would otherwise run in the context of another task.
      return;
    }
    this.#permits--;
    void task().then(() => {
      this.#permits++;
      const next = this.#queued.shift();
      if (next) this.submit(next);
    });
  }
}
