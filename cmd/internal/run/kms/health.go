package kms

import (
	"bytes"
	"fmt"
	"time"

	kmsv2 "k8s.io/kms/apis/v2"
)

// An API server that cannot decrypt one seed loses its watch cache of all Secrets, and stays ready unless its provider
// reports ill health. With the key ID beside that report it keeps writing, and still follows a change of the key.

// refusalShown is how long a seed that the members refuse counts. An API server that still needs it asks again within a
// minute, and nothing else tells that its Secrets were deleted.
const refusalShown = 2 * time.Minute

// failure is the last Decrypt that failed. It is never modified.
type failure struct {
	req *kmsv2.DecryptRequest
	err error
	at  time.Time
}

func (p *provider) noteDecrypt(req *kmsv2.DecryptRequest, err error) {
	if err != nil {
		p.failure.Store(&failure{req, err, time.Now()})
	} else if last := p.failure.Load(); last != nil && bytes.Equal(last.req.Ciphertext, req.Ciphertext) {
		p.failure.CompareAndSwap(last, nil)
	}
}

// currentFailure returns nil if the provider is healthy.
func (p *provider) currentFailure() *failure {
	last := p.failure.Load()
	if last != nil && isRefusal(last.err) && time.Since(last.at) > refusalShown {
		return nil
	}
	return last
}

// retryFailure repeats the failed Decrypt, because an API server that is not ready may get no request that would.
func (p *provider) retryFailure() {
	last := p.currentFailure()
	if last == nil {
		return
	}
	seed, err := p.decrypt(p.life, last.req)
	clear(seed)
	if err == nil {
		p.failure.CompareAndSwap(last, nil)
	} else if isRefusal(err) {
		p.failure.CompareAndSwap(last, &failure{last.req, err, last.at})
	}
}

func (p *provider) healthz() string {
	if last := p.currentFailure(); last != nil {
		return fmt.Sprintf("this API server cannot read some Secrets, because the seed of their data encryption keys "+
			"could not be decrypted: %v", last.err)
	}
	return "ok"
}
