const calls = "http://127.0.0.1:8080/v1/calls";
const headers = { Authorization: `Bearer ${process.env.EPOCHFENCE_HTTP_TOKEN}` };

async function send(url: string, method: string, body?: string) {
  const response = await fetch(url, { method, headers, body });
  if (!response.ok) throw new Error(await response.text());
  return (await response.json()) as { outcome: string; answer: unknown };
}

async function book(order: string, seat: number) {
  const url = `${calls}/${encodeURIComponent(order)}`;
  let call = await send(url, "PUT", JSON.stringify({ tool: "book", arguments: { seat } }));
  if (call.outcome === "being undone") call = await send(`${url}?wait_ms=60000`, "GET");
  console.log(order, call.outcome, JSON.stringify(call.answer));
}

await book("order-1", 12);
await book("order-1", 12);
await book("order-2", 12);
await book("order-3", 13);
