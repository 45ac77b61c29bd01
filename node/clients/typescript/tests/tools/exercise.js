/** Uses a stream, a worker and a lock, and returns what has come back. */
module.exports = async function exercise(Mesh) {
  const name = `tools:${Math.random()}`;
  const mesh = new Mesh({ patience: "30s" });
  const stream = await mesh.listen(name);
  await mesh.publish(name, Uint8Array.of(104, 105).buffer);
  const message = (await stream.next()).value;
  const worker = mesh.work(`${name}:jobs`, (job) => job.json().text.length);
  const result = await mesh.submit(`${name}:jobs`, { text: "x".repeat(100_000) });
  const owned = await mesh.own(`${name}:lock`, () => "owned");
  await Promise.all([mesh.close(), worker]);
  return `${message.text()} ${result.text()} ${owned}`;
};
