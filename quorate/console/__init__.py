"""The web console: server-rendered pages on top of the admin API, in a process of its own.

    page.py       the interface for writing pages and forms; start there
    pages/        one module for each area, with its templates in templates/AREA/
    context.py    the state of one console process
    viewers.py    one cluster client and query cache for each access key
    sessions.py   logins, CSRF tokens and the limit on login attempts
    app.py        the ASGI application: checks each request, and calls its page or action
    render.py     the template environment and its filters; templates/ui.html holds the components
    server.py     serves the application over HTTP/1.1, with bounded pools of connections

tests/support/console/ explains how to test a page, with and without a browser.
"""
