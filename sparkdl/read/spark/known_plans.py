"""Recognize the queries whose rows may be shuffled without changing their result.

After a lost executor, Spark repeats some tasks of a shuffle and keeps the output of the others. Rows are then lost and
repeated, unless every attempt sends each row to the same partition. That holds for these kinds of query:

- A *scan* gives the same rows in the same order in every attempt, so a row's position can choose its partition.
- A *projected scan* is a scan with further columns of any expression, whose values must not choose a partition.
- A *bag* gives the same rows in an undefined order, so a row's content can choose its partition.

Only the operators and functions listed here count. Any other query may be nondeterministic, or may have an order or a
partitioning that its author relies on.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import Literal

from sparkdl.read.spark.input_plan import CUT_OFF, InputPlan, explain

FILE_FORMATS = "parquet|orc|avro|csv|json|text|xml|binaryFile|image|libsvm"
# The physical operators are those of a cached query.
SOURCE = re.compile(
    rf"Relation .*\] ({FILE_FORMATS}), Statistics|FileScan ({FILE_FORMATS}) |Local(Relation|TableScan) |"
    r"InMemoryRelation |MapInArrow sparkdl_read",
    re.S,
)
ICEBERG_SCAN = re.compile(r"BatchScan .*(IcebergScan\(|\(branch=)")
ROW_WISE = re.compile(r"Project |Filter |Generate |Union\b|ColumnarToRow|ArrowEvalPython \[sparkdl_chunk\(")
SHUFFLING = re.compile(r"Aggregate |Join (?!.*strategy=(broadcast|shuffle_replicate_nl))", re.S)
CALL = re.compile(r"(\w+)\(")
TRUNCATION = re.compile(r"\.\.\. \d+ more field")
# Functions of their arguments alone, as query plans spell them in lower case. Sums are absent, because their rounding
# depends on the order of the rows.
DETERMINISTIC = re.compile(
    r"statistics|some|(try_|ansi_)?cast|decimal|coalesce|is(not)?null|isnan|nanvl|atleastnnonnulls|knownnotnull|"
    r"knownfloatingpointnormalized|normalizenanandzero|abs|b?round|floor|ceil|sqrt|exp|ln|log\d*|pow(er)?|p?mod|greatest|"
    r"least|hash|xxhash64|md5|sha[12]|crc32|concat(_ws)?|format_string|substring(_index)?|lower|upper|initcap|"
    r"[lr]?trim|[lr]pad|length|instr|locate|repeat|reverse|replace|translate|split|contains|startswith|endswith|rlike|"
    r"regexp_(replace|extract)|get_json_object|array(_contains|_join)?|map|(named_)?struct|element_at|size|slice|"
    r"(pos)?explode|year|month|day(ofmonth|ofweek|ofyear)?|hour|minute|second|date_?(add|sub|diff|format|trunc)|"
    r"gettimestamp|(to_)?unix_timestamp|from_unixtime|input_file_name|count|min|max|"
    r"substr|len|char(acter)?_length|[lu]case|ceiling|inline|sparkdl_chunk"
)
# Functions of a row's position in its partition, and of a seed that the plan has fixed.
POSITIONAL = re.compile(r"monotonically_increasing_id|spark_partition_id|randn?")


def classify_query(plan: InputPlan) -> Literal["scan", "projected scan", "bag"] | None:
    """Classify a query as "scan", "projected scan" or "bag" (see the module docstring). Return None for any other."""
    if not plan.is_complete or "Bucketed: " in plan.physical_text:
        return None
    operators = list(_iter_operators_above_sources(plan))
    if all(ROW_WISE.match(each) or each.startswith("Sample ") for each in operators):
        if _calls_only(plan, operators, DETERMINISTIC, POSITIONAL):
            return "scan"
        below = list(itertools.dropwhile(lambda each: each.startswith("Project "), operators))
        return "projected scan" if _calls_only(plan, below, DETERMINISTIC, POSITIONAL) else None
    # Strings that a collation makes equal are represented by whichever comes first.
    if " collate " in plan.df.schema.simpleString():
        return None
    last = next((each for each in plan.spine if not each.startswith(("Project ", "Filter ", "Generate "))), "")
    is_known = SHUFFLING.match(last) and all(ROW_WISE.match(each) or SHUFFLING.match(each) for each in operators)
    return "bag" if is_known and _calls_only(plan, operators, DETERMINISTIC) else None


def _iter_operators_above_sources(plan: InputPlan) -> Iterator[str]:
    """Yield the plan's operators, except for the known sources and the operators with which sparkdl reads files."""
    scans = re.findall(r"BatchScan .*", plan.physical_text)
    is_iceberg = bool(scans) and all(map(ICEBERG_SCAN.match, scans))
    reader_depth = None
    for depth, operator in plan.nodes:
        if reader_depth is not None and depth > reader_depth:
            continue
        reader_depth = depth if operator.startswith("MapInArrow sparkdl_read") else None
        if not (SOURCE.match(operator) or (is_iceberg and operator.startswith("RelationV2"))):
            yield operator


def _calls_only(plan: InputPlan, operators: list[str], *known: re.Pattern[str]) -> bool:
    """Return whether every function that the operators call matches a pattern in `known`.

    Return False if the plan text is truncated and may hide a call.
    """
    text = "\n".join(operators)
    if truncated := [each for each in operators if TRUNCATION.search(each)]:
        # The formatted plan shows more than 25 columns, but no more arguments of a function.
        formatted = explain(plan.df.select("*"), "formatted")
        details = "".join(re.findall(r"^\(\d+\) (?:Project|\w*Aggregate)\b.*?(?=^\(\d+\) |\Z)", formatted, re.M | re.S))
        is_listed = details and all(each.startswith(("Project ", "Aggregate ")) for each in truncated)
        if not is_listed or TRUNCATION.search(details) or CUT_OFF.search(formatted):
            return False
        text += details
    return all(any(names.fullmatch(name.lower()) for names in known) for name in CALL.findall(text))
