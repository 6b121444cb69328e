"""Turn the proxy's config into the tool definitions that the call runtime needs to recover and undo calls.

A tool that the config does not name gets the default settings at its first call. Its name is saved in a file, so that a
restarted daemon knows the tool before any client calls it again.
"""

from collections.abc import Callable

from epochfence.calls import Effect
from epochfence.calls.runtime import Calls
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.fence import runtime_mapping, unconfigured_tools
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ReadBody
from epochfence.mcp_proxy.fence.runtime_mapping import ExtendableTimeoutTool
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer
from epochfence.mcp_proxy.state_directory import DaemonFiles


class ToolRegistry:
    """Takes getters because the runtime and the undoer exist only once the log is connected."""

    def __init__(
        self,
        files: DaemonFiles,
        get_runtime: Callable[[], Calls],
        get_undoer: Callable[[], McpUndoer | None],
        read_body: ReadBody,
    ) -> None:
        self._files = files
        self._get_runtime = get_runtime
        self._get_undoer = get_undoer
        self._read_body = read_body
        self._unconfigured_tools = set(unconfigured_tools.load_names(files.other_tools))
        self.by_name: dict[str, ExtendableTimeoutTool] = {}  # by `<server>/<tool>`

    def update(self, config: Config) -> None:
        tool_configs = dict.fromkeys(self._unconfigured_tools, config.default_tool_config) | config.tools
        tools = [self._build_tool(config, name, tool_config) for name, tool_config in tool_configs.items()]
        self.by_name |= {tool.name: tool for tool in tools}

    def _build_tool(self, config: Config, name: str, tool_config: ToolConfig) -> ExtendableTimeoutTool:
        undoer = self._get_undoer()
        assert undoer is not None, "the log is connected"

        async def undo(effect: Effect) -> None:
            await undoer.undo(self._get_runtime(), tool_config, effect)

        async def look_up(effect: Effect) -> bytes | None:
            return await undoer.look_up_effect(self._get_runtime(), config.server, tool_config, effect)

        return ExtendableTimeoutTool(
            f"{config.server.name}/{name}",
            undo if tool_config.has_undo else None,
            lookup=look_up if tool_config.lookup else None,
            target=lambda arguments: runtime_mapping.compute_conflict_key(
                name, tool_config, self._read_body(arguments)
            ),
            can_undo=lambda effect, call_id: undoer.poll_undo_readiness(
                self._get_runtime(), config.server, effect, call_id
            ),
            target_scope=config.server.name,
            **runtime_mapping.build_tool_options(config.server, tool_config),
        )

    def register_if_new(self, config: Config, call: ProxiedCall) -> ExtendableTimeoutTool:
        qualified_name = f"{config.server.name}/{call.name}"
        if call.name not in config.tools and call.name not in self._unconfigured_tools:
            unconfigured_tools.store_name(self._files.other_tools, call.name)
            self._unconfigured_tools.add(call.name)
            self.by_name.pop(qualified_name, None)  # any stale definition from a previous config
        if qualified_name not in self.by_name:
            self.by_name[qualified_name] = self._build_tool(config, call.name, call.tool_config)
            self._get_runtime().register(self.by_name[qualified_name])
        return self.by_name[qualified_name]
