package effects

import (
	"context"
	"testing"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

func TestOnlyAPreviewThatAsksLearnsWhatIsInUse(t *testing.T) {
	for name, c := range map[string]struct{ asks, tried, want bool }{
		"a preview that asks":         {asks: true, tried: true, want: true},
		"a preview that does not ask": {tried: true},
		"a real change that asks":     {asks: true},
	} {
		w := newWorld(t, store.Level, "rule r allow web db")
		computed := false
		w.cfg.InUse = func(context.Context, *view.View) *adminv1.InUse {
			computed = true
			return &adminv1.InUse{Cuts: []*adminv1.InUse_Cut{{Kind: "call"}}}
		}
		ctx := metadata.AppendToOutgoingContext(t.Context(), api.EffectsKey, api.EffectsStrict)
		if c.asks {
			ctx = callmeta.AskInUse(ctx)
		}
		sent, _ := metadata.FromOutgoingContext(ctx)
		ctx = metadata.NewIncomingContext(ctx, sent)
		if c.tried {
			ctx = txn.Trial(ctx)
		}

		var report Report
		change := w.change("-rule r")
		err := w.Commit(ctx, w.view(change), &report, func(ctx context.Context) error { return w.write(ctx, change) })
		if (err != nil) != c.tried {
			t.Fatalf("%s: error = %v", name, err)
		}
		if got := report.Response().InUse != nil; got != c.want || computed != c.want {
			t.Errorf("%s: computed = %t and reported = %t, want %t", name, computed, got, c.want)
		}
		if blocking := report.Blocking(); len(blocking) > 0 {
			t.Errorf("%s: %q would stop --strict", name, blocking)
		}
	}
}
