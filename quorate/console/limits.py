"""The limits of the console's port."""

from typing import Final

CONSOLE_HEADER_BYTES: Final = 64 * 1024
"""The request line and headers of a request to the console."""
CONSOLE_FORM_BYTES: Final = 1024 * 1024
"""A form that is posted to the console."""
CONSOLE_FORM_FIELDS: Final = 2000
"""The fields of such a form."""
CONSOLE_WAITING_CONNECTIONS: Final = 256
"""The console's connections that are idle, or have not yet sent a whole request."""
CONSOLE_UPLOADS: Final = 32
"""The forms of more than 16 KiB that the console is receiving."""
CONSOLE_REQUESTS: Final = 256
"""The requests that the console is serving."""
CONSOLE_STREAMS: Final = 64
"""The event streams of the console's live pages."""
CONSOLE_SESSIONS: Final = 1000
"""The console's logins."""
CONSOLE_SESSIONS_PER_USER: Final = 20
"""The console's logins with one access key."""
