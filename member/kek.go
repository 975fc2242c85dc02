package member

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// A member whose key-encryption key is in another service waits for it at the start, and warns early if the next start
// would lack it.

const (
	// kekCheckInterval is how often a running member tries its key-encryption key, and kekRetryInterval how soon after
	// a try that failed.
	kekCheckInterval = 5 * time.Minute
	kekRetryInterval = 30 * time.Second
	kekCheckTimeout  = time.Minute // for one try
)

// reportKEKWait records why the start waits for the key-encryption key; nil ends the wait.
func (m *member) reportKEKWait(err error) {
	if err == nil {
		m.kekWait.Store(nil)
		return
	}
	text := err.Error()
	if was := m.kekWait.Swap(&text); was == nil || *was != text {
		m.log.Warn("waiting for the key-encryption key (seal.key), which this member needs to start",
			"seal_key", m.c.Seal.Key, "error", err)
	}
}

// kekMonitor tries now and then whether the next start could open the keyring.
type kekMonitor struct {
	try func(context.Context) error

	mu    sync.Mutex // guards what follows
	err   error      // of the last try
	since time.Time  // when that began to fail
}

// probe tries the key once.
func (w *kekMonitor) probe(ctx context.Context, now time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, kekCheckTimeout)
	defer cancel()
	err := w.try(ctx)
	w.mu.Lock()
	defer w.mu.Unlock()
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if err != nil && w.err == nil {
		w.since = now
	}
	w.err = err
	return err
}

// failing returns since when and why the probes fail. The error is nil if the last probe passed.
func (w *kekMonitor) failing() (since time.Time, why error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.since, w.err
}

// monitorKEK runs until ctx ends.
func (m *member) monitorKEK(ctx context.Context) {
	if !retry.Sleep(ctx, m.kekCheckInterval) { // the start has just used the key
		return
	}
	again := min(kekRetryInterval, m.kekCheckInterval)
	monitor := task.Task{
		Name: "test the key-encryption key", ReportedBy: "seal", Log: m.log.With("seal_key", m.c.Seal.Key),
		Message: "the key-encryption key can no longer decrypt this member's keyring; the member keeps running, but " +
			"do not restart it until that is fixed",
		Backoff: retry.Backoff{Min: again, Max: again},
	}
	monitor.Every(ctx, m.kekCheckInterval, func(ctx context.Context) error { return m.kek.probe(ctx, m.hooks.now()) })
}

// sealTrouble lists the problems that would prevent this member's next start, now or soon.
func (m *member) sealTrouble() []string {
	var out []string
	if since, err := m.kek.failing(); err != nil {
		out = append(out, fmt.Sprintf("the key-encryption key cannot decrypt the keyring (since %s). The member "+
			"still runs, but do not restart it until this is fixed: %v",
			since.UTC().Format(time.RFC3339), err))
	}
	if s := tokenExpiryWarning("seal.vault", m.data.Vault); s != "" {
		out = append(out, s)
	}
	return out
}

// tokenExpiryWarning says that somebody must write another token for Vault into its file.
func tokenExpiryWarning(setting string, client *vault.Client) string {
	if client == nil {
		return ""
	}
	end := client.Ending()
	if end.IsZero() {
		return ""
	}
	return fmt.Sprintf("the Vault token in %s.token_file expires at %s and can no longer be renewed. Write a new "+
		"token to the file",
		setting, end.UTC().Format(time.RFC3339))
}
