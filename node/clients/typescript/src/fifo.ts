/** A first-in, first-out queue. `Array.shift` copies all items of a long array. */
export class Fifo<T> {
  #back: T[] = [];
  /** The oldest items, in reverse. */
  #front: T[] = [];

  get length(): number {
    return this.#back.length + this.#front.length;
  }

  push(item: T): void {
    this.#back.push(item);
  }

  peek(): T | undefined {
    return this.#front.length > 0 ? this.#front[this.#front.length - 1] : this.#back[0];
  }

  shift(): T | undefined {
    if (this.#front.length > 0) return this.#front.pop();
    if (this.#back.length <= 1) return this.#back.pop();
    this.#front = this.#back.reverse();
    this.#back = [];
    return this.#front.pop();
  }

  /** Removes all items, and returns them in order. */
  takeAll(): T[] {
    return this.#front.splice(0).reverse().concat(this.#back.splice(0));
  }
}
