package health

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"
)

func TestLiveFailsOnlyInADeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lock := make(chan struct{}, 1)
		h := Handler(func() error {
			lock <- struct{}{}
			<-lock
			return errors.New("no leader")
		}, nil)
		expect := func(when string, code int) {
			t.Helper()
			w := httptest.NewRecorder()
			if h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/live", nil)); w.Code != code {
				t.Errorf("%s: got %d %q, want %d", when, w.Code, w.Body, code)
			}
		}
		expect("not ready", http.StatusOK)
		lock <- struct{}{}
		expect("slow", http.StatusOK)
		time.Sleep(deadlockAfter)
		expect("deadlocked", http.StatusServiceUnavailable)
		<-lock
		expect("afterwards", http.StatusOK)
	})
}
