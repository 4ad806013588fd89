"""Train a recommender on generated listening events, and recommend songs to known and new users.

    python examples/recommend.py

The same calls take and return Spark DataFrames.
"""

import numpy as np
import pandas as pd

import sparkdl

GENRES = ("blues", "folk", "jazz", "metal", "opera", "punk", "reggae", "soul")
SONGS = 30  # per genre


def generate_events(users: int) -> pd.DataFrame:
    """Let each user play ten songs of one genre, moving forward through its list."""
    rng = np.random.default_rng(0)
    rows = []
    for user in range(users):
        genre = rng.choice(GENRES)
        songs = (rng.integers(SONGS) + rng.integers(1, 4, 10).cumsum()) % SONGS
        rows += [(user, f"{genre}-{song}", day) for day, song in enumerate(songs)]
    return pd.DataFrame(rows, columns=["user", "song", "day"])


def main() -> None:
    """Train on nine days, and print the quality on the tenth and two lists."""
    events = generate_events(400)
    past = events[events.day < 9]
    later = events[events.day == 9]

    spec = sparkdl.Interactions("user", "song", time="day")
    model = sparkdl.fit(past, "recommender", spec, training={"epochs": 10})

    scores = model.evaluate_recommendations(past, later)
    print(f"NDCG@10 {scores['ndcg_at_10']:.2f}, popularity {scores['baseline_ndcg_at_10']:.2f}")

    newcomer = pd.DataFrame({"user": 1000, "song": ["jazz-3", "jazz-5"], "day": [0, 1]})
    best = model.recommend(newcomer, k=3).recommendations[0]
    print("after jazz-3 and jazz-5:", *(entry["item"] for entry in best))

    nearest = model.similar_items(["opera-7"], k=3).similar[0]
    print("like opera-7:", *(entry["item"] for entry in nearest))


if __name__ == "__main__":
    main()
