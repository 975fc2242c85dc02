package gauge

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"runtime"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Meter tells what a P-256 signature costs while something else is measured: two hardware threads of one core, or a
// host that is shared, make every figure of CPU time larger when others are busy, and this one alike.
type Meter struct {
	stop    chan struct{}
	samples chan []float64
	once    sync.Once
	median  float64
}

// Signing starts a meter.
func Signing() *Meter { return start(signOnce) }

// Verifying starts a meter that takes a verification in place of a signature.
func Verifying() *Meter { return start(verifyOnce) }

func signOnce(key *ecdsa.PrivateKey, sum, _ []byte)     { _, _ = ecdsa.SignASN1(rand.Reader, key, sum) }
func verifyOnce(key *ecdsa.PrivateKey, sum, sig []byte) { ecdsa.VerifyASN1(&key.PublicKey, sum, sig) }

// signed makes a key, a digest and the key's signature of it.
func signed() (key *ecdsa.PrivateKey, sum, sig []byte, err error) {
	if key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
		return nil, nil, nil, err
	}
	digest := sha256.Sum256(nil)
	sig, err = ecdsa.SignASN1(rand.Reader, key, digest[:])
	return key, digest[:], sig, err
}

// start measures op. sig is the key's signature of sum.
func start(op func(key *ecdsa.PrivateKey, sum, sig []byte)) *Meter {
	m := &Meter{stop: make(chan struct{}), samples: make(chan []float64, 1)}
	go func() {
		runtime.LockOSThread() // its CPU time is this goroutine's alone
		defer runtime.UnlockOSThread()
		var samples []float64
		defer func() { m.samples <- samples }()
		key, sum, sig, err := signed()
		if err != nil {
			return
		}
		tick := time.NewTicker(25 * time.Millisecond)
		defer tick.Stop()
		for {
			select {
			case <-m.stop:
				return
			case <-tick.C:
			}
			const rounds = 8
			var before, after unix.Timespec
			if unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &before) != nil {
				return
			}
			for range rounds {
				op(key, sum, sig)
			}
			if unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &after) != nil {
				return
			}
			samples = append(samples, float64(after.Nano()-before.Nano())/1e3/rounds)
		}
	}()
	return m
}

// Signature ends the measurement: microseconds of CPU per signature, the median; 0 if it could not be told. Further
// calls return the same.
func (m *Meter) Signature() float64 {
	m.once.Do(func() {
		close(m.stop)
		if s := <-m.samples; len(s) > 0 {
			slices.Sort(s)
			m.median = s[len(s)/2]
		}
	})
	return m.median
}
