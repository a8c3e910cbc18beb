# What docs/start/first-day.md applies, against a provider that answers nothing of its own.
mock_provider "aws" {
  source = "../../testing"
}

variables {
  wheel = "https://example.com/joinery_agent-0.1.0-py3-none-any.whl"
}

run "the_first_day" {
  assert {
    condition     = length(output.control_plane_instance_ids) == 1
    error_message = "The example has one control-plane machine."
  }
}
