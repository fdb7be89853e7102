"""The service registry."""

from nodestate.client.messages import path_of
from nodestate.client.reads import NOW, Query, Reading, nonempty_strings
from nodestate.client.transport import Part
from nodestate.model.service import ServiceInstance
from nodestate.wire.services import FailingService, NamespaceServices

Instances = list[ServiceInstance]
Failing = list[FailingService]
Listed = list[NamespaceServices]


class Services(Part):
    """The services that allocations offer."""

    def list(self, query: Query = NOW) -> Reading[Listed]:
        """List the names and tags of services, by namespace."""
        return self._calls.read(path_of("services"), Listed, query)

    def failing(self, query: Query = NOW) -> Reading[Failing]:
        """Count the instances that fail a check or are disconnected, by job and service.

        An instance counts if its health is warning, critical, disconnected or unreachable.
        """
        return self._calls.read(path_of("services", "failing"), Failing, query)

    def read(
        self,
        name: str,
        query: Query = NOW,
        *,
        filter: str = "",  # noqa: A002  as every list calls it
        per_page: int = 0,
        next_token: str = "",
        choose: str = "",
        healthy: bool | None = None,
    ) -> Reading[Instances]:
        """List a service's instances; `choose="2|key"` picks two, the same for the same key.

        `healthy=True` lists only the healthy instances, and `healthy=False` all of them. By
        default the servers' setting decides.
        """
        parameters = nonempty_strings(
            filter=filter, per_page=per_page, next_token=next_token, choose=choose
        )
        if healthy is not None:
            parameters["healthy"] = "true" if healthy else "false"
        return self._calls.read(path_of("service", name), Instances, query, parameters)

    def of_job(self, job_id: str, query: Query = NOW) -> Reading[Instances]:
        """List the service instances of a job."""
        return self._calls.read(path_of("job", job_id, "services"), Instances, query)

    def of_allocation(
        self, allocation_id: str, query: Query = NOW
    ) -> Reading[Instances]:
        """List the service instances of an allocation."""
        path = path_of("allocation", allocation_id, "services")
        return self._calls.read(path, Instances, query)

    async def delete(
        self, name: str, instance_id: str, *, idempotency_key: str = ""
    ) -> None:
        """Remove an instance, until its agent registers it again."""
        path = path_of("service", name, instance_id)
        await self._calls.change(path, method="DELETE", key=idempotency_key)
