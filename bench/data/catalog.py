"""Every data set, with its converter, its files in sources.json, its rows and its test rows."""

from __future__ import annotations

import difflib
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from bench.data.converters import dated, images, language, large, replays, retail, series, speech, tables
from bench.data.download import Source
from bench.data.errors import PreparationError
from bench.data.prepare import Dataset

SOURCES = json.loads(Path(__file__).with_name("sources.json").read_text(encoding="utf-8"))


def _find(*names: str) -> list[Source]:
    return [Source(name, **SOURCES[name]) for name in names]


DATASETS = (
    Dataset("deep/cifar.parquet", images.convert_cifar, _find("cifar.zip"), 60_000, 10_000),
    Dataset(
        "large/flights.parquet",
        large.convert_flights,
        _find("flights-3m.parquet"),
        3_000_000,
        299_645,
        group_rows=200_000,
    ),
    Dataset("large/soccer.parquet", large.convert_soccer, _find("soccer.zip"), 2_848_536, 296_791, group_rows=200_000),
    Dataset("deep/census.parquet", tables.convert_census, _find("adult-train.csv"), 32_561, 8_141),
    Dataset("deep/digits.parquet", images.convert_digits, _find("mnist.zip"), 6_000, 1_500),
    Dataset("deep/flowers.parquet", images.convert_flowers, _find("flower_photos.tgz"), 3_670, 918),
    Dataset("deep/speech.parquet", speech.convert_speech, _find("speech.zip"), 3_000, 750),
    Dataset("deep/streets.parquet", images.convert_streets, _find("camvid.zip"), 701, 233),
    Dataset(
        "cifar10/train.parquet",
        partial(images.convert_cifar_subset, "train", 2000),
        _find("cifar.zip"),
        20_000,
        group_rows=2_000,
    ),
    Dataset(
        "cifar10/test.parquet",
        partial(images.convert_cifar_subset, "test", 400),
        _find("cifar.zip"),
        4_000,
        group_rows=2_000,
    ),
    Dataset(
        "mnist/train.parquet", partial(images.convert_mnist, "train"), _find("mnist.zip"), 60_000, group_rows=10_000
    ),
    Dataset("mnist/test.parquet", partial(images.convert_mnist, "test"), _find("mnist.zip"), 10_000),
    Dataset("banking77/train.parquet", tables.convert_banking, _find("banking-train.csv"), 10_003),
    Dataset("banking77/test.parquet", tables.convert_banking, _find("banking-test.csv"), 3_080),
    Dataset("language/reviews.parquet", language.convert_reviews, _find("sst2-train.tsv", "sst2-dev.tsv"), 7_792, 872),
    Dataset(
        "language/commands.parquet",
        language.convert_commands,
        _find("snips-train.in", "snips-train.out", "snips-test.in", "snips-test.out"),
        13_784,
        700,
    ),
    Dataset(
        "language/restaurants.parquet", language.convert_restaurants, _find("e2e-dev.csv", "e2e-test.csv"), 9_365, 4_693
    ),
    Dataset("tabular/adult-train.csv", Path.read_bytes, _find("adult-train.csv"), 32_561),
    Dataset("tabular/adult-test.csv", Path.read_bytes, _find("adult-test.csv"), 16_281),
    Dataset("tabular/amazon-access.csv", Path.read_bytes, _find("amazon-access.csv"), 32_770),
    Dataset("tabular/california-housing.csv", Path.read_bytes, _find("california-housing.csv"), 20_641),
    Dataset("tabular/mammography.csv", Path.read_bytes, _find("mammography.csv"), 11_183),
    Dataset("tabular/pollution.csv", Path.read_bytes, _find("pollution.csv"), 43_825),
    Dataset("tabular/winequality-white.csv", Path.read_bytes, _find("winequality-white.csv"), 4_898),
    Dataset("tables/bank.parquet", tables.convert_table, _find("bank.csv"), 45_211, 9_033),
    Dataset("tables/bike.parquet", tables.convert_table, _find("bike.csv"), 17_379, 3_470),
    Dataset("tables/facebook.parquet", tables.convert_table, _find("facebook.csv"), 7_050, 1_472),
    Dataset("tables/letter.parquet", tables.convert_table, _find("letter.csv"), 20_000, 3_960),
    Dataset("tables/sms.parquet", tables.convert_sms, _find("sms.csv"), 5_574, 1_164),
    Dataset("tables/telco.parquet", tables.convert_table, _find("telco.csv"), 7_043, 1_471),
    Dataset("anomalies/annthyroid.parquet", tables.convert_anomalies, _find("annthyroid.npz"), 7_200, 3_889),
    Dataset("anomalies/cardio.parquet", tables.convert_anomalies, _find("cardio.npz"), 1_831, 987),
    Dataset("anomalies/magic.parquet", tables.convert_anomalies, _find("magic.npz"), 19_020, 12_848),
    Dataset("events/beauty.parquet", tables.convert_events, _find("Beauty.txt"), 198_502, 22_363),
    Dataset("events/lastfm.parquet", tables.convert_events, _find("LastFM.txt"), 52_551, 1_090),
    Dataset("retail", retail.convert_days, _find("retail.zip"), 541_909),
    Dataset("future/bikes.parquet", dated.convert_bikes, _find("bike.csv"), 17_379),
    Dataset("future/flights.parquet", dated.convert_flights, _find("flights-3m.parquet"), 600_000),
    Dataset("future/orders.parquet", retail.convert_orders, _find("retail.zip"), 530_104),
    Dataset("future/returns.parquet", retail.convert_returns, _find("retail.zip"), 406_829),
    Dataset("future/smog.parquet", dated.convert_smog, _find("pollution.csv"), 41_757),
    Dataset("future/stores.parquet", dated.convert_stores, _find("stores.csv"), 6_435),
    Dataset("replays/bikes.parquet", replays.convert_bikes, _find("bike.csv"), 8_369),
    Dataset("replays/flights.parquet", replays.convert_flights, [], 44_905),
    Dataset("replays/orders.parquet", replays.convert_orders, _find("retail.zip"), 52_328),
    Dataset("replays/smog.parquet", replays.convert_smog, _find("pollution.csv"), 16_623),
    Dataset(
        "series/m4-hourly.parquet",
        partial(series.convert_m4, "h"),
        _find("Hourly-train.csv", "Hourly-test.csv"),
        373_372,
        19_872,
    ),
    Dataset(
        "series/tourism-monthly.parquet",
        series.convert_tourism,
        _find("monthly_in.csv", "monthly_oos.csv"),
        109_280,
        8_784,
    ),
    Dataset("backtests/us-retail.parquet", series.convert_prophet_example, _find("us-retail.csv"), 293),
    Dataset("backtests/page-views.parquet", series.convert_prophet_example, _find("page-views.csv"), 2_905),
    Dataset("backtests/stores.parquet", series.convert_stores, _find("stores.csv"), 6_435),
    Dataset("backtests/carparts.parquet", series.convert_carparts, _find("carparts.rda"), 32_028),
    Dataset("backtests/shares-monthly.parquet", series.convert_monthly_shares, _find("vega-stocks.csv"), 560),
    Dataset("backtests/shares-weekly.parquet", series.convert_weekly_shares, _find("plotly-stocks.csv.gz"), 630),
    Dataset(
        "backtests/avocado-prices.parquet",
        partial(series.convert_avocados, "AveragePrice"),
        _find("avocado.csv"),
        18_249,
    ),
    Dataset(
        "backtests/avocado-sales.parquet",
        partial(series.convert_avocados, "Total Volume"),
        _find("avocado.csv"),
        18_249,
    ),
    Dataset(
        "backtests/m4-weekly.parquet", series.convert_m4_weekly, _find("Weekly-train.csv", "Weekly-test.csv"), 371_579
    ),
    Dataset("backtests/m1-quarterly.parquet", series.convert_m1_quarterly, _find("M1.rda"), 9_944),
    Dataset("adbench/ALOI.npz", Path.read_bytes, _find("ALOI.npz"), 49_534),
    Dataset("adbench/Cardiotocography.npz", Path.read_bytes, _find("Cardiotocography.npz"), 2_114),
    Dataset("adbench/celeba.npz", Path.read_bytes, _find("celeba.npz"), 202_599),
    Dataset("adbench/cover.npz", Path.read_bytes, _find("cover.npz"), 286_048),
    Dataset("adbench/donors.npz", Path.read_bytes, _find("donors.npz"), 619_326),
    Dataset("adbench/fault.npz", Path.read_bytes, _find("fault.npz"), 1_941),
    Dataset("adbench/glass.npz", Path.read_bytes, _find("glass.npz"), 214),
    Dataset("adbench/http.npz", Path.read_bytes, _find("http.npz"), 567_498),
    Dataset("adbench/Ionosphere.npz", Path.read_bytes, _find("Ionosphere.npz"), 351),
    Dataset("adbench/landsat.npz", Path.read_bytes, _find("landsat.npz"), 6_435),
    Dataset("adbench/letter.npz", Path.read_bytes, _find("letter.npz"), 1_600),
    Dataset("adbench/Lymphography.npz", Path.read_bytes, _find("Lymphography.npz"), 148),
    Dataset("adbench/mnist.npz", Path.read_bytes, _find("mnist.npz"), 7_603),
    Dataset("adbench/musk.npz", Path.read_bytes, _find("musk.npz"), 3_062),
    Dataset("adbench/optdigits.npz", Path.read_bytes, _find("optdigits.npz"), 5_216),
    Dataset("adbench/pendigits.npz", Path.read_bytes, _find("pendigits.npz"), 6_870),
    Dataset("adbench/skin.npz", Path.read_bytes, _find("skin.npz"), 245_057),
    Dataset("adbench/Stamps.npz", Path.read_bytes, _find("Stamps.npz"), 340),
    Dataset("adbench/thyroid.npz", Path.read_bytes, _find("thyroid.npz"), 3_772),
    Dataset("adbench/vertebral.npz", Path.read_bytes, _find("vertebral.npz"), 240),
    Dataset("adbench/WBC.npz", Path.read_bytes, _find("WBC.npz"), 223),
    Dataset("adbench/WDBC.npz", Path.read_bytes, _find("WDBC.npz"), 367),
    Dataset("adbench/wine.npz", Path.read_bytes, _find("wine.npz"), 129),
    Dataset("adbench/yeast.npz", Path.read_bytes, _find("yeast.npz"), 1_484),
)


def select_datasets(names: Sequence[str]) -> list[Dataset]:
    """Return the data sets that have one of the names or lie in a folder of that name, or all without names."""
    known = {alias for dataset in DATASETS for alias in _list_aliases(dataset)}
    for name in names:
        if name not in known:
            (nearest,) = difflib.get_close_matches(name, known, n=1, cutoff=0)
            raise PreparationError(
                f"NAME must be a data set of --list or its folder; got {name}. Did you mean {nearest}?"
            )
    return [dataset for dataset in DATASETS if not names or _list_aliases(dataset).intersection(names)]


def _list_aliases(dataset: Dataset) -> set[str]:
    return {dataset.name, dataset.name.partition("/")[0]}
