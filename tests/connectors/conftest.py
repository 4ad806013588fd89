"""A Spark session with the Delta and Iceberg connectors. `make test-connectors` installs them and runs these tests."""

import pytest

from tests.support.connectors import Workspace, build_settings


@pytest.fixture(scope="session")
def warehouse(tmp_path_factory):
    """The folder of the Hadoop catalog `ice`."""
    return tmp_path_factory.mktemp("warehouse")


@pytest.fixture(scope="session")
def spark_settings(warehouse):
    return build_settings(warehouse)


@pytest.fixture(scope="session")
def workspace(spark, tmp_path_factory):
    return Workspace.create(spark, tmp_path_factory.mktemp("workspace"))
