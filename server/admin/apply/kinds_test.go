package apply

import (
	"slices"
	"testing"

	"countersign.io/countersign/server/change/manifest"
)

func TestEveryKindHasARow(t *testing.T) {
	if !slices.EqualFunc(kinds(), manifest.Kinds(), func(k anyKind, f *manifest.Kind) bool { return k.file() == f }) {
		t.Error("kinds and manifest.Kinds must have the same kinds, in the same order")
	}
}
