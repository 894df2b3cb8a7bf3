from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.features.auth.authentication import Authentication

def authenticate_fast(request: ServerRequest, auth: Authentication, is_register: bool) -> User | None: ...
