// Uses everything that server-everything offers, as the TypeScript SDK's client, and prints what came back.
//
//   node everything.mjs COMMAND [ARGUMENT...]
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";
import * as types from "@modelcontextprotocol/sdk/types.js";

const [command, ...args] = process.argv.slice(2);
const seen = {};
const told = new Set();
const capabilities = { sampling: {}, elicitation: { form: {}, url: {} }, roots: { listChanged: true } };
const client = new Client({ name: "everything", version: "1" }, { capabilities });

client.setRequestHandler(types.CreateMessageRequestSchema, async ({ params }) => {
  seen.sampled = params;
  return { model: "none", role: "assistant", content: { type: "text", text: "an answer" } };
});
client.setRequestHandler(types.ElicitRequestSchema, async ({ params }) => {
  seen.asked = params;
  return { action: "accept", content: { name: "Ada", check: true } };
});
client.setRequestHandler(types.ListRootsRequestSchema, async () => ({ roots: [{ uri: "file:///tmp", name: "tmp" }] }));
client.fallbackNotificationHandler = async ({ method }) => void told.add(method);

const step = async (name, action) => {
  try {
    seen[name] = await action();
  } catch (error) {
    seen[name] = { code: error.code, message: error.message };
  }
};
const call = (name, given = {}, options) =>
  step(name, () => client.callTool({ name, arguments: given }, undefined, options));

await client.connect(new StdioClientTransport({ command, args, env: process.env, stderr: "ignore" }));
seen.server = [client.getServerVersion(), client.getServerCapabilities(), client.getInstructions()];
// Its list changes when it has learnt what the client can do.
const deadline = Date.now() + 5000;
do {
  await step("tools", () => client.listTools());
} while (!seen.tools.tools.some(({ name }) => name === "trigger-elicitation-request") && Date.now() < deadline);
await step("resources", () => client.listResources());
await step("templates", () => client.listResourceTemplates());
await step("prompts", () => client.listPrompts());
await step("prompt", () => client.getPrompt({ name: seen.prompts.prompts[0].name }));
await step("resource", () => client.readResource({ uri: seen.resources.resources[0].uri }));
await call("echo", { message: "ж 😀 \u2028 1.0" });
await call("get-sum", { a: 1.5, b: 2 });
await call("get-tiny-image");
await call("get-structured-content", { location: "New York" });
await call("get-annotated-message", { messageType: "error", includeImage: true });
await call("get-resource-links", { count: 3 });
await call("get-roots-list");
await call("trigger-sampling-request", { prompt: "a question" });
await call("trigger-elicitation-request");
const progress = [];
await call("trigger-long-running-operation", { duration: 0.5, steps: 4 }, { onprogress: (one) => progress.push(one) });
seen.progress = progress;
await step("wrong arguments", () => client.callTool({ name: "get-sum", arguments: { a: "x" } }));
await step("no such tool", () => client.callTool({ name: "nothing", arguments: {} }));
seen.told = [...told].sort();
console.log(JSON.stringify(seen, null, 1));
await client.close();
