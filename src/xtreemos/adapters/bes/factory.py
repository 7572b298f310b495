"""The five operations of BES on the jobs of one user. Who has the password may call all of them, and nobody else any."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from xml.etree.ElementTree import Element

from xtreemos.adapters.bes import jsdl, wire
from xtreemos.adapters.bes.wire import SPACES, element
from xtreemos.errors import PermissionRefused, XosError
from xtreemos.jobs.client import Jobs
from xtreemos.jobs.model import Job, State
from xtreemos.saga.errors import BadParameter, DoesNotExist, NotThere

DOCUMENTS_MAX = 1000
"""The latest so many are kept for GetActivityDocuments. The jobs themselves are the grid's, and outlive this process."""
NAMING = "http://schemas.ggf.org/bes/2006/08/bes/naming/BasicWSAddressing"


class Factory:
    """Answers requests; safe for several threads."""

    def __init__(self, jobs: Jobs, address: str, password: str) -> None:
        self._jobs = jobs
        self._address = address
        self._password = password
        self._documents: dict[str, Element] = {}

    def answer(self, data: bytes) -> tuple[bool, bytes]:
        """Carry out a request; return whether it went well, and the envelope with its answer or fault."""
        operations: dict[str, Callable[[Element], list[Element]]] = {
            "CreateActivity": self._create,
            "GetActivityStatuses": self._statuses,
            "TerminateActivities": self._terminate,
            "GetActivityDocuments": self._described,
            "GetFactoryAttributesDocument": self._attributes,
        }
        try:
            request = wire.read(data)
            if not hmac.compare_digest(request.password.encode(), self._password.encode()):
                raise PermissionRefused("the password is missing or wrong", "send it as text in a UsernameToken of WS-Security")
            if request.operation not in operations:
                raise NotThere(f"there is no operation {request.operation}")
            return True, wire.envelope(element(f"bes:{request.operation}Response", *operations[request.operation](request.body)))
        except XosError as error:
            return False, wire.envelope(wire.fault("soap:Fault", error))

    def _create(self, body: Element) -> list[Element]:
        definition = body.find("bes:ActivityDocument/jsdl:JobDefinition", SPACES)
        if definition is None:
            raise BadParameter("there is no ActivityDocument with a JobDefinition")
        [job] = self._jobs.submit(jsdl.read(definition))
        self._documents[job] = definition
        for old in list(self._documents)[:-DOCUMENTS_MAX]:
            self._documents.pop(old, None)
        return [wire.reference("bes:ActivityIdentifier", self._address, job)]

    def _statuses(self, body: Element) -> list[Element]:
        def status(job: Job) -> Element:
            facts = {"State": job.state, "Reason": job.reason, "Node": job.node, "ExitCode": job.code}
            more = [element(f"xos:{name}", str(value)) for name, value in facts.items() if value not in {None, ""}]
            return element("bes:ActivityStatus", *more, state=wire.STATES[job.state])

        return self._each(body, status)

    def _terminate(self, body: Element) -> list[Element]:
        named = {*map(wire.job_in, body.iterfind("bes:ActivityIdentifier", SPACES))}
        living = [job.id for job in self._jobs.look().values() if job.id in named and not job.state.is_end]
        self._jobs.cancel(living)

        def cancelled(job: Job) -> Element:
            return element("bes:Cancelled", "true" if job.id in living or job.state == State.CANCELLED else "false")

        return self._each(body, cancelled, element("bes:Cancelled", "false"))

    def _described(self, body: Element) -> list[Element]:
        def document(job: Job) -> Element:
            kept = self._documents.get(job.id)
            if kept is None:
                raise DoesNotExist(f"the description of job {job.id} is not kept here")
            return element("bes:JobDefinition", *kept, **{name: value for name, value in kept.items() if name == "id"})

        return self._each(body, document)

    def _each(self, body: Element, tell: Callable[[Job], Element], *before_fault: Element) -> list[Element]:
        """Answer for each activity that is named; one that is not known has a fault of its own."""
        known, answers = self._jobs.look(), []
        for job in map(wire.job_in, body.iterfind("bes:ActivityIdentifier", SPACES)):
            try:
                if job not in known:
                    raise DoesNotExist(f"there is no job {job[:64]!r} of yours", "ended jobs are known for a day")
                told = [tell(known[job])]
            except DoesNotExist as error:
                told = [*before_fault, wire.fault("bes:Fault", error)]
            answers.append(element("bes:Response", wire.reference("bes:ActivityIdentifier", self._address, job), *told))
        return answers

    def _attributes(self, _body: Element) -> list[Element]:
        living, nodes = [job.id for job in self._jobs.look().values() if not job.state.is_end], self._jobs.nodes()
        document = element(
            "bes:FactoryResourceAttributesDocument",
            element("bes:IsAcceptingNewActivities", "true"),
            element("bes:CommonName", "XtreemOS"),
            element("bes:TotalNumberOfActivities", str(len(living))),
            *[wire.reference("bes:ActivityReference", self._address, job) for job in living],
            element("bes:TotalNumberOfContainedResources", str(len(nodes))),
            *[element("bes:ContainedResource", element("bes:ResourceName", node)) for node in nodes],
            element("bes:NamingProfile", NAMING),
            element("bes:LocalResourceManagerType", SPACES["xos"]),
        )
        return [document]
