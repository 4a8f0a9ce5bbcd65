"""A tracer provider that keeps its spans in memory."""

from typing import Any

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


class Spans(InMemorySpanExporter):
    def __init__(self) -> None:
        super().__init__()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self))

    def named(self, name: str) -> list[Any]:
        return [x for x in self.get_finished_spans() if x.name == name]

    def below(self, parent: Any) -> list[str]:
        return [x.name for x in self.get_finished_spans() if x.parent == parent.context]

    def root(self) -> Any:
        return self.provider.get_tracer("test").start_as_current_span("root")
