// Books a seat as the TypeScript SDK's client, and does not wait for the answer.
//
//   node give_up.mjs timeout|abort|kill SEAT COMMAND [ARGUMENT...]
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [how, seat, command, ...args] = process.argv.slice(2);
const transport = new StdioClientTransport({ command, args, env: process.env, stderr: "ignore" });
const client = new Client({ name: "impatient", version: "1" });
await client.connect(transport);
await client.callTool({ name: "book", arguments: { seat: `${seat}, in time` } });

const stop = new AbortController();
if (how === "abort") setTimeout(() => stop.abort("the user has pressed a key"), 500);
if (how === "kill") setTimeout(() => process.kill(transport.pid, "SIGKILL") && process.exit(0), 500);
const options = { signal: stop.signal, timeout: how === "timeout" ? 500 : 60_000 };
try {
  await client.callTool({ name: "book", arguments: { seat, say_when: `${seat} is said` } }, undefined, options);
} catch (error) {
  console.log(error.message);
}
await client.close();
