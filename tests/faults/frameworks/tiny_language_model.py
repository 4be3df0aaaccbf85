"""Writes a tiny Llama with its tokenizer, and a dataset of texts, into the given directory."""

import json
import sys
from pathlib import Path

import tokenizers
import transformers

folder = Path(sys.argv[1])
transformers.set_seed(0)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"<{number}>": number for number in range(32)}, "<0>"))
words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<0>", eos_token="<2>")
size = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
for each in (tokenizer, transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **size))):
    each.save_pretrained(folder / "model")
texts = [" ".join(f"<{3 + row * column % 29}>" for column in range(4 + row % 3)) for row in range(24)]
for name, rows in {
    "texts": [{"text": text} for text in texts],
    "pairs": [{"prompt": f"{text} ", "chosen": "<5> <6>", "rejected": "<7>"} for text in texts],
}.items():
    (folder / name).mkdir()
    (folder / name / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
