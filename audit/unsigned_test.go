package audit

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestMissingKeyIsReportedOnceAfterTheStart(t *testing.T) {
	for missing, want := range map[time.Duration]int{10 * time.Second: 0, 2 * time.Minute: 1} {
		synctest.Test(t, func(t *testing.T) {
			var logged strings.Builder
			l := start(t, privateDir(t), func(c *Config) {
				c.Log = slog.New(slog.NewTextHandler(&logged, nil))
				c.Sign = func([]byte) ([]byte, [][]byte, error) { return nil, nil, errors.New("no key") }
			})
			time.Sleep(missing)
			synctest.Wait()
			warnings := func() int { return strings.Count(logged.String(), "cannot sign a checkpoint") }
			if got := warnings(); got != want {
				t.Errorf("after %v without a key, there are %d warnings, want %d", missing, got, want)
			}
			if err := l.stop(); err != nil || warnings() != 1 {
				t.Errorf("stopping after %v: %v, with %d warnings, want one", missing, err, warnings())
			}
		})
	}
}
