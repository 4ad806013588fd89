"""Construction of the tokenizer that transformers builds from a model's files.

For its model-specific tokenizer classes, transformers takes only the vocabulary from tokenizer.json, and builds the
other stages from tokenizer_config.json. The keys that are not read here concern decoding, padding, chat templates,
pairs of texts or the arguments of earlier calls, so they do not change the tokens of a single text.
"""

from __future__ import annotations

import base64
import json
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.pretrained._extra import import_optional_module
from sparkdl.pretrained.registry import get_family
from sparkdl.pretrained.source import ModelSource
from sparkdl.pretrained.tokenizer import _parse_definition

TOKENIZER_CONFIG = "tokenizer_config.json"
Options = dict[str, Any]

BERT_TOKENS = {f"{name}_token": f"[{name.upper()}]" for name in ("unk", "sep", "pad", "cls", "mask")}
ROBERTA_TOKENS = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "sep_token": "</s>"}
ROBERTA_TOKENS |= {"pad_token": "<pad>", "cls_token": "<s>", "mask_token": "<mask>"}
DEBERTA_TOKENS = BERT_TOKENS | {"bos_token": "[CLS]", "eos_token": "[SEP]"}
T5_TOKENS = {"eos_token": "</s>", "unk_token": "<unk>", "pad_token": "<pad>"}
CLASSES: dict[str, tuple[str | None, Options]] = {  # the type of the vocabulary, and the default special tokens
    "BertTokenizer": ("WordPiece", BERT_TOKENS),
    "ConvBertTokenizer": ("WordPiece", BERT_TOKENS),
    "DistilBertTokenizer": ("WordPiece", BERT_TOKENS),
    "ElectraTokenizer": ("WordPiece", BERT_TOKENS),
    "MobileBertTokenizer": ("WordPiece", BERT_TOKENS),
    "SqueezeBertTokenizer": ("WordPiece", BERT_TOKENS),
    "MPNetTokenizer": ("WordPiece", ROBERTA_TOKENS | {"unk_token": "[UNK]"}),
    "BartTokenizer": ("BPE", ROBERTA_TOKENS),
    "RobertaTokenizer": ("BPE", ROBERTA_TOKENS),
    "XLMRobertaTokenizer": ("Unigram", ROBERTA_TOKENS),
    "CamembertTokenizer": ("Unigram", ROBERTA_TOKENS),
    "DebertaV2Tokenizer": ("Unigram", DEBERTA_TOKENS),
    "T5Tokenizer": ("Unigram", T5_TOKENS),
    "MT5Tokenizer": ("Unigram", T5_TOKENS),
    "GemmaTokenizer": (None, {}),  # like the next, it rebuilds the stages that its models' tokenizer.json has
    "Qwen2Tokenizer": (None, {}),
    "PreTrainedTokenizer": (None, {}),
    "TokenizersBackend": (None, {}),
}
UNSUPPORTED_KEYS = ("auto_map", "init_inputs", "fast_tokenizer_files", "gguf_file", "fix_mistral_regex")
TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")


def build_definition(source: ModelSource, options: Options, config: Options, lowercase: bool) -> str:
    """Return the content of a tokenizer.json with `options` applied, and complete `options` in place for export.

    Args:
        source: The model's files.
        options: Content of tokenizer_config.json.
        config: Content of config.json.
        lowercase: Whether sentence-transformers converts text to lower case.
    """
    if key := next((key for key in UNSUPPORTED_KEYS if options.get(key)), None):
        raise InvalidValueError(f"{key} in {TOKENIZER_CONFIG} is not supported. Choose another model")
    name = options.get("tokenizer_class") or config.get("tokenizer_class")
    name = (name or get_family(config).processor).removesuffix("Fast")
    if name not in CLASSES:
        raise InvalidValueError(
            f"the tokenizer class {name!r} is not supported. To use tokenizer.json as it is, set tokenizer_class in "
            f"{TOKENIZER_CONFIG} to 'PreTrainedTokenizerFast'"
        )
    kind, default_tokens = CLASSES[name]
    definition = _read_definition(source, kind == "WordPiece")
    added = _read_added_tokens(source, options, definition)
    settings: dict[str, Any] = (
        default_tokens | options | ({"add_prefix_space": True} if default_tokens is T5_TOKENS else {})
    )
    options.setdefault("truncation_side", (definition.get("truncation") or {}).get("direction", "Right").lower())
    tokenizer = _parse_definition(json.dumps(definition | {"added_tokens": []} if kind else definition))
    if kind not in (None, actual := type(tokenizer.model).__name__):
        raise InvalidValueError(
            f"{name} needs a {kind} vocabulary; got {actual} in tokenizer.json. Correct tokenizer_class in "
            f"{TOKENIZER_CONFIG}"
        )
    if name == "DebertaV2Tokenizer":
        _replace_deberta_stages(tokenizer, settings, definition.get("normalizer"))
    elif kind:
        _replace_stages(tokenizer, kind, settings, definition.get("normalizer"))
    _add_tokens(tokenizer, added, settings)
    library = import_optional_module("tokenizers")
    if default_tokens is T5_TOKENS:
        end = [("</s>", tokenizer.token_to_id(_get_text(settings["eos_token"])))]
        tokenizer.post_processor = library.processors.TemplateProcessing("$A </s>", "$A </s> $B </s>", end)
        tokenizer.decoder = library.decoders.Metaspace()
    elif kind:
        keys = ("bos_token", "eos_token") if kind == "Unigram" else ("cls_token", "sep_token")
        first, last = ((token, tokenizer.token_to_id(token)) for token in (_get_text(settings[key]) for key in keys))
        processors = library.processors
        is_bert = default_tokens["cls_token"] == "[CLS]"
        processor = processors.BertProcessing if is_bert else processors.RobertaProcessing
        tokenizer.post_processor = processor(last, first)
    if lowercase:
        stages = [] if tokenizer.normalizer is None else [tokenizer.normalizer]
        tokenizer.normalizer = library.normalizers.Sequence([library.normalizers.Lowercase(), *stages])
    return str(tokenizer.to_str())


def build_basic_definition(source: ModelSource, options: Options) -> str:
    """Return a tokenizer.json that applies only the options for lowercasing, accents and Chinese characters."""
    chinese = options.get("tokenize_chinese_chars", True)
    accents = options.get("strip_accents")
    definition = _read_definition(source, is_wordpiece=True, handle_chinese_chars=chinese, strip_accents=accents)
    if (normalizer := definition.get("normalizer")) and normalizer["type"] == "BertNormalizer":
        normalizer["lowercase"] = options.get("do_lower_case", normalizer["lowercase"])
    return json.dumps(definition)


def add_prefix_space(definition: str) -> str:
    """Return the text of a byte-level tokenizer.json with `add_prefix_space` enabled."""
    tokenizer = _parse_definition(definition)
    if hasattr(tokenizer.pre_tokenizer, "add_prefix_space"):
        tokenizer.pre_tokenizer.add_prefix_space = True
    return str(tokenizer.to_str())


def fit_to_embeddings(definition: str, vocabulary: int) -> str:
    """Return a tokenizer.json without the special tokens that the model does not embed, such as Gemma's for images.

    Raise ValueError if any other token has no embedding.
    """
    if (size := _parse_definition(definition).get_vocab_size()) <= vocabulary:
        return definition
    content = json.loads(definition)
    for token in [each for each in content["added_tokens"] if each["id"] >= vocabulary and each["special"]]:
        content["added_tokens"].remove(token)
        if isinstance(content["model"]["vocab"], dict):
            content["model"]["vocab"].pop(token["content"], None)
    if _parse_definition(definition := json.dumps(content)).get_vocab_size() > vocabulary:
        raise InvalidValueError(
            f"the tokenizer has {size:,} tokens, but the model embeds only {vocabulary:,}. The tokenizer and the "
            "weights must come from the same model"
        )
    return definition


def add_tokens_to_definition(definition: str, added: list[Options]) -> str:
    """Return the content of a tokenizer.json with further added tokens."""
    tokenizer = _parse_definition(definition)
    _add_tokens(tokenizer, added, {})
    return str(tokenizer.to_str())


def _read_definition(source: ModelSource, is_wordpiece: bool, **arguments: Any) -> Options:
    """Read tokenizer.json, or build its content for an older BERT model that has only vocab.txt."""
    if definition := source.read_json("tokenizer.json"):
        return dict(definition)
    if not is_wordpiece or (data := source.read("vocab.txt")) is None:
        raise InvalidValueError(
            "the model has no tokenizer.json. Write one with the tokenizer's save_pretrained method"
        )
    vocabulary = {line.decode(): i for i, line in enumerate(data.splitlines())}
    if "[CLS]" not in vocabulary:
        arguments |= {"cls_token": "<s>", "sep_token": "</s>"}
    tokenizer = import_optional_module("tokenizers").BertWordPieceTokenizer(vocabulary, **arguments)
    return dict(json.loads(tokenizer.to_str()))


def _read_added_tokens(source: ModelSource, options: Options, definition: Options) -> list[Options]:
    """Return the added tokens in ID order. Merge an older model's special_tokens_map.json into `options`."""
    if "added_tokens_decoder" in options:
        tokens = {int(i): token for i, token in options["added_tokens_decoder"].items()}
    else:
        options |= source._read_added_json("special_tokens_map.json")
        special = {_get_text(token) for token in _list_special_tokens(options)}
        listed = source._read_added_json("added_tokens.json")
        tokens = {i: {"content": text, "special": text in special} for text, i in listed.items()}
        tokens |= {token["id"]: token for token in definition.get("added_tokens", ())}
        for key, token in options.items():
            if key.endswith("_token") and isinstance(token, dict):
                options[key] = token | {"__type": "AddedToken"}
    return [tokens[i] for i in sorted(tokens)]


def _replace_stages(tokenizer: Any, kind: str, options: Options, normalizer: Options | None) -> None:
    """Set the normalizer, the pre-tokenizer and the vocabulary's options in place, as the tokenizer class does."""
    library = import_optional_module("tokenizers")
    splitters = library.pre_tokenizers
    if kind == "WordPiece":
        tokenizer.normalizer = library.normalizers.BertNormalizer(
            handle_chinese_chars=options.get("tokenize_chinese_chars", True),
            strip_accents=options.get("strip_accents"),
            lowercase=options.get("do_lower_case", True),
        )
        tokenizer.pre_tokenizer = splitters.BertPreTokenizer()
        tokenizer.model.unk_token = _get_text(options["unk_token"])
        tokenizer.model.continuing_subword_prefix = "##"
        tokenizer.model.max_input_chars_per_word = 100
    elif kind == "BPE":
        tokenizer.normalizer = library.normalizers.Sequence([])
        tokenizer.pre_tokenizer = splitters.ByteLevel(add_prefix_space=options.get("add_prefix_space", False))
        tokenizer.model.dropout = None
        tokenizer.model.unk_token = None
    else:
        tokenizer.normalizer = _read_character_map(normalizer) or library.normalizers.Sequence([])
        scheme = "always" if options.get("add_prefix_space", True) else "never"
        stages = [splitters.WhitespaceSplit(), splitters.Metaspace(prepend_scheme=scheme)]
        tokenizer.pre_tokenizer = splitters.Sequence(stages)


def _replace_deberta_stages(tokenizer: Any, options: Options, normalizer: Options | None) -> None:
    """Set the normalizer and the pre-tokenizer of DeBERTa's tokenizer class, in place."""
    library = import_optional_module("tokenizers")
    steps = library.normalizers
    stages = [steps.Lowercase()] if options.get("do_lower_case") else []
    if character_map := _read_character_map(normalizer):
        stages += [character_map, steps.Strip(left=False), steps.Replace(library.Regex(" {2,}"), " ")]
    else:
        stages += [steps.Replace(library.Regex(r"\s{2,}|[\n\r\t]"), " "), steps.NFC(), steps.Strip(left=False)]
    tokenizer.normalizer = steps.Sequence(stages)
    splitters = library.pre_tokenizers
    spaces = splitters.Metaspace(prepend_scheme="always" if options.get("add_prefix_space", True) else "first")
    punctuation = [splitters.Punctuation()] if options.get("split_by_punct") else []
    tokenizer.pre_tokenizer = splitters.Sequence([*punctuation, spaces])


def _read_character_map(normalizer: Options | None) -> Any:
    """Return SentencePiece's `Precompiled` normalizer from the normalizer section of a tokenizer.json, or None."""
    stages = normalizer.get("normalizers", [normalizer]) if normalizer else []
    maps = [base64.b64decode(stage["precompiled_charsmap"]) for stage in stages if stage["type"] == "Precompiled"]
    return import_optional_module("tokenizers").normalizers.Precompiled(maps[0]) if maps else None


def _add_tokens(tokenizer: Any, added: list[Options], options: Options) -> None:
    """Register the added tokens, and then the special tokens that are not among them."""
    library = import_optional_module("tokenizers")
    tokens = {token["content"]: token for token in added}
    for token in _list_special_tokens(options):
        fields = {"content": token} if isinstance(token, str) else token
        tokens.setdefault(fields["content"], fields | {"special": True})
    for text, token in tokens.items():
        tokenizer.add_tokens([library.AddedToken(text, **{flag: token[flag] for flag in TOKEN_FLAGS if flag in token})])


def _list_special_tokens(options: Options) -> list[Any]:
    named = [token for key, token in options.items() if key.endswith("_token") and isinstance(token, str | dict)]
    extra = options.get("extra_special_tokens") or options.get("additional_special_tokens") or []
    return [*named, *(extra.values() if isinstance(extra, dict) else extra)]


def _get_text(token: str | Options) -> str:
    return token if isinstance(token, str) else str(token["content"])
