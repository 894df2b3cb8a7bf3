from proxy.core.request import ServerRequest
from proxy.features.auth.authentication import Authentication, User

def usual_user(request: ServerRequest, auth: Authentication) -> User | None: ...
