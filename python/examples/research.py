"""A long agent run that survives its process. The node needs --actor-store.

python research.py host MODEL
python research.py start JOB QUESTION...
python research.py status JOB
"""

import asyncio
import sys
from dataclasses import dataclass, field

import starling


@dataclass
class Finding:
    question: str
    answer: str


@dataclass
class Job:
    open_questions: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    summary: str | None = None


@starling.actor("researcher", durable=True)
class Researcher:
    state: Job

    def __init__(self) -> None:
        self.state = Job()

    async def start(self, questions: list[str]) -> None:
        self.state = Job(open_questions=questions)
        # A reminder is delivered until its method succeeds, so a crash only repeats one step.
        starling.current_actor().send_after(0, starling.myself(self).run(), name="run")

    async def run(self) -> None:
        job = self.state
        while job.open_questions:
            question = job.open_questions.pop(0)
            job.findings.append(Finding(question, await self._ask(question)))
            await starling.current_actor().checkpoint()

        answers = " ".join(finding.answer for finding in job.findings)
        job.summary = await self._ask(f"Summarize: {answers}")

    @starling.read_only
    async def status(self) -> Job:
        return self.state

    async def _ask(self, text: str) -> str:
        model = starling.current_actor().model(sys.argv[2])
        response = await model.chat([{"role": "user", "content": text}], max_tokens=256)
        return str(response["choices"][0]["message"]["content"])


async def print_status(researcher: Researcher) -> None:
    job = await researcher.status()
    for finding in job.findings:
        print(f"{finding.question} -> {finding.answer}")
    print(f"{len(job.open_questions)} open" if job.summary is None else job.summary)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["host", _]:
            starling.run(Researcher)
        case ["start", key, *questions]:
            asyncio.run(starling.get_actor(Researcher, key).start(questions))
        case ["status", key]:
            asyncio.run(print_status(starling.get_actor(Researcher, key)))
        case _:
            sys.exit(__doc__)
