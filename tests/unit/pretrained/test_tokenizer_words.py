"""A raw text splits into the same words for every tokenizer."""

import pytest
import tokenizers
from tokenizers import models, normalizers, pre_tokenizers, processors

from sparkdl.pretrained.tokenizer import Tokenizer, find_words

FAMILY = "👨\u200d👩\u200d👧"
WORDS = {
    "punctuation": ("Ada's  (in Rome),\n$5 €5", "Ada ' s ( in Rome ) , $ 5 €5"),
    "chinese": ("我在北京。iPhone好", "我 在 北 京 。 iPhone 好"),
    "japanese": ("東京タワーへ", "東 京 タ ワ ー へ"),
    "thai": ("ที่กรุง", "ที่ ก รุ ง"),
    "emoji": (f"Rome😀👍🏽{FAMILY}🇮🇹🇫🇷❤\ufe0fx", f"Rome 😀 👍🏽 {FAMILY} 🇮🇹 🇫🇷 ❤\ufe0f x"),
    "combining marks": ("Cafe\u0301s か\u3099 नमस्ते।", "Cafe\u0301s か\u3099 नमस्ते ।"),
    "invisible characters": ("\u200eRome\u200e\xa0a\u200cb\u3000\0 c", "Rome a\u200cb c"),
    "blank": (" \n", ""),
}
LETTERS = sorted({letter for text, _ in WORDS.values() for letter in text})


def build_tokenizer(family):
    special = ["<s>", "</s>", "<unk>"]
    if family == "wordpiece":
        tokens = [*special, *LETTERS, *(f"##{letter}" for letter in LETTERS)]
        backend = tokenizers.Tokenizer(models.WordPiece({t: i for i, t in enumerate(tokens)}, unk_token="<unk>"))
        backend.normalizer = normalizers.BertNormalizer(lowercase=False)
        backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    elif family == "bytes":
        tokens = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet()), "ĠR"]
        backend = tokenizers.Tokenizer(models.BPE({t: i for i, t in enumerate(tokens)}, [("Ġ", "R")]))
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    else:
        backend = tokenizers.Tokenizer(models.Unigram([(t, -1.0) for t in [*special, "▁", "▁R", "北京", *LETTERS]], 2))
        backend.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.WhitespaceSplit(), pre_tokenizers.Metaspace()])
    backend.post_processor = processors.RobertaProcessing(("</s>", 1), ("<s>", 0))
    return backend


@pytest.mark.parametrize("case", WORDS)
@pytest.mark.parametrize("family", ["wordpiece", "bytes", "sentencepiece"])
def test_a_text_is_read_as_the_list_of_its_words(family, case):
    text, spaced = WORDS[case]
    backend = build_tokenizer(family)
    found = Tokenizer(backend.to_str(), 8).split_words(text)
    assert [found.text[start:end] for start, end in found.offsets] == spaced.split()
    expected = backend.encode(spaced.split(), is_pretokenized=True)
    assert (found.ids - 1).tolist() == expected.ids
    assert found.first_tokens.tolist() == [expected.word_ids.index(i) for i in range(len(spaced.split()))]


def test_ordinary_text_splits_as_in_bert():
    text = "U.S. e-mail: a_b@c.org — “naïve” 25°C, 3.5 % © ½ {x^2|~y} Привет, 서울에! " + "".join(
        map(chr, range(32, 127))
    )
    expected = pre_tokenizers.BertPreTokenizer().pre_tokenize_str(text)
    assert find_words(text).tolist() == [list(offsets) for _, offsets in expected]
