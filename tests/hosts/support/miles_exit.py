"""End the polls of Miles' fault controller when the script ends. `site/` imports this module.

Miles leaves that daemon thread running, and Ray exits with status 1 if a poll reaches it after its shutdown. The testbed
makes this likely, because its tests poll every second and its driver also has to stop the node.
"""

import threading
from typing import Any

import wrapt


@wrapt.when_imported("miles.utils.ft_utils.mini_ft_controller")
def stop_with_the_script(module: Any) -> None:
    poll = module._MiniFTController._poll_and_heal

    async def while_running(controller: Any) -> None:
        if threading.main_thread().is_alive():
            await poll(controller)

    module._MiniFTController._poll_and_heal = while_running
