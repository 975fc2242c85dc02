package member

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/secrets/secretexpiry"
)

func TestMetricsOfExpiringSecrets(t *testing.T) {
	found := secretexpiry.Result{
		LongLived: make([]secretexpiry.Secret, 2), ShortLived: make([]secretexpiry.Secret, 1),
		Expired: make([]secretexpiry.Secret, 5),
	}
	var failure error
	e := &expiringSecrets{scan: func() (secretexpiry.Result, error) { return found, failure }}
	at := func(second int64) func(metrics.Sink) {
		return func(set metrics.Sink) { e.collect(set, 100_000, time.Unix(second, 0)) }
	}
	first := map[string]float64{"secrets_expiring long": 2, "secrets_expiring short": 1}
	wantValues(t, at(0), first)
	found.LongLived = nil
	wantValues(t, at(99), first) // so many secrets are not read again for 100 seconds
	failure = errors.New("the disk fails")
	wantValues(t, at(100), nil)
	failure = nil
	wantValues(t, at(101), map[string]float64{"secrets_expiring short": 1})
}
