package idle

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlySilenceEndsATransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent := errors.New("silent")
		ctx, cancel := WithTimeout(t.Context(), time.Minute, silent)
		defer cancel()
		for range 100 {
			time.Sleep(59 * time.Second)
			if _, err := Writer(ctx, io.Discard).Write([]byte{0}); err != nil || ctx.Err() != nil {
				t.Fatalf("a transfer that advances has ended: %v, %v", err, context.Cause(ctx))
			}
		}
		last := time.Now()
		<-ctx.Done()
		if cause := context.Cause(ctx); !errors.Is(cause, silent) || time.Since(last) != time.Minute {
			t.Errorf("ended after %v with %v, want a minute and the given cause", time.Since(last), cause)
		}
	})
}
