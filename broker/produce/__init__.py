"""The services that store messages: sends, consumers' retries, replies and recalls. Start with `service`."""
