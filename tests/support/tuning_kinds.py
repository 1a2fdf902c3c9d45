"""A tiny model and records for each kind of tuning. As a program, it trains them with transformers' Trainer."""

from __future__ import annotations

import json
import sys
from pathlib import Path

WORDS = [*"abcdefgh", "ax", "bxx"]  # the last two have several tokens
TEXTS = [" ".join(WORDS[(row * 7 + place * place) % 10] for place in range(2 + row % 7)) for row in range(14)]
TAGS = ["LONG", "SHORT"]
_CLASSIFIER = ("text_classification", "bert", "AutoModelForSequenceClassification")

# The kind, the model, its class, the record for a text, and further settings.
CASES = {
    "masked": ("masked_lm", "bert", "AutoModelForMaskedLM", lambda text: {}, "data.mask_fraction=0.4"),
    "t5": ("seq2seq", "t5", "AutoModelForSeq2SeqLM", lambda text: {"target": text[: len(text) // 2]}),
    "bart": ("seq2seq", "bart", "AutoModelForSeq2SeqLM", lambda text: {"target": text[: len(text) // 2]}),
    "tags": (
        "token_classification",
        "bert",
        "AutoModelForTokenClassification",
        lambda text: {"tags": [TAGS[len(word) == 1] for word in text.split()]},
    ),
    "pairs": (*_CLASSIFIER, lambda text: {"other": text[:3], "label": len(text) % 2}, "data.text_pair=other"),
    "weighted": (*_CLASSIFIER, lambda text: {"label": len(text) % 2}, "training.class_weights=[1,5]"),
    "labels": (*_CLASSIFIER, lambda text: {"label": [letter for letter in "abc" if letter in text]}),
    "values": (*_CLASSIFIER, lambda text: {"label": max(len(text) - 8, 0) / 10}),
}


def records_of(case):
    return [{"text": text, **CASES[case][3](text)} for text in TEXTS]


def save_model(folder, name, dropout=0.0):
    import torch
    import transformers as hf
    from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

    hf.logging.disable_progress_bar()
    torch.manual_seed(5)
    tokens = ["[UNK]", "[CLS]", "[SEP]", "[PAD]", "[MASK]", "##x", *"abcdefgh"]
    backend = Tokenizer(models.WordPiece({token: number for number, token in enumerate(tokens)}, unk_token="[UNK]"))
    backend.normalizer = normalizers.BertNormalizer()
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.post_processor = processors.BertProcessing(("[SEP]", 2), ("[CLS]", 1))
    backend.decoder = decoders.WordPiece()
    special = {f"{role}_token": tokens[number] for number, role in enumerate(("unk", "bos", "eos", "pad", "mask"))}
    inputs = ["input_ids", "attention_mask", *["token_type_ids"] * (name == "bert")]
    hf.PreTrainedTokenizerFast(tokenizer_object=backend, model_input_names=inputs, **special).save_pretrained(folder)
    common = {"vocab_size": len(tokens), "pad_token_id": 3, "bos_token_id": 1, "eos_token_id": 2}
    if name == "bert":
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        model = hf.BertForMaskedLM(hf.BertConfig(**common, **sizes, hidden_dropout_prob=dropout))
    elif name == "t5":
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2, "dropout_rate": dropout}
        model = hf.T5ForConditionalGeneration(hf.T5Config(**common, **sizes, decoder_start_token_id=3))
    else:
        sizes = {"layers": 2, "attention_heads": 2, "ffn_dim": 32}
        sizes = {f"{side}_{key}": size for side in ("encoder", "decoder") for key, size in sizes.items()}
        model = hf.BartForConditionalGeneration(hf.BartConfig(**common, **sizes, d_model=16, dropout=dropout))
    model.save_pretrained(folder)


def prepare(folder, case, dropout=0.0):
    save_model(folder / "model", CASES[case][1], dropout)
    (folder / "a.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records_of(case)))


def settings_of(folder, case):
    paths = [f"model.pretrained={folder}/model", f"data.path={folder}/a.jsonl", f"data.cache_dir={folder}/cache"]
    return [f"task.kind={CASES[case][0]}", *paths, *CASES[case][4:]]


def _features(case, tokenizer, record):
    if case in ("t5", "bart"):
        return tokenizer(record["text"], text_target=record["target"])
    if case == "tags":
        encoded = tokenizer(record["text"].split(), is_split_into_words=True)
        words = encoded.word_ids()
        pairs = zip(words, [None, *words], strict=False)
        labels = [-100 if word in (None, before) else TAGS.index(record["tags"][word]) for word, before in pairs]
        return {**encoded, "labels": labels}
    label = [float(letter in record["label"]) for letter in "abc"] if case == "labels" else record["label"]
    return {**tokenizer(record["text"], record.get("other")), "labels": label}


def _train(folder):
    import torch
    import transformers as hf

    case = folder.name
    tokenizer = hf.AutoTokenizer.from_pretrained(folder / "model")
    model = getattr(hf, CASES[case][2]).from_pretrained(folder / "initial")
    if case == "masked":
        rows = json.loads((folder / "masks.json").read_text())
    else:
        rows = [_features(case, tokenizer, record) for record in records_of(case)]
    collators = {"seq2seq": hf.DataCollatorForSeq2Seq, "text_classification": hf.DataCollatorWithPadding}
    collator = collators.get(CASES[case][0], hf.DataCollatorForTokenClassification)(tokenizer)
    arguments = hf.TrainingArguments(
        folder / "trainer",
        per_device_train_batch_size=5,
        num_train_epochs=1,
        learning_rate=0.003,
        adam_epsilon=1e-6,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        train_sampling_strategy="sequential",
    )

    def weighted(outputs, labels, num_items_in_batch):
        return torch.nn.functional.cross_entropy(outputs.logits, labels, torch.tensor([1.0, 5.0]))

    trainer = hf.Trainer(model, arguments, collator, rows, compute_loss_func=weighted if case == "weighted" else None)
    trainer.train()
    (folder / "losses.json").write_text(json.dumps([line["loss"] for line in trainer.state.log_history[:-1]]))


if __name__ == "__main__":
    for path in sys.argv[1:]:
        _train(Path(path))
