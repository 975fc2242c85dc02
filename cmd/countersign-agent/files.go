package main

import (
	"context"
	"encoding/pem"
	"fmt"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/api"
	"countersign.io/countersign/workloadapi/files"
)

func publishedX509(x *workloadapi.X509Context) ([]files.File, error) {
	svid := x.DefaultSVID()
	certs, key, err := svid.Marshal()
	if err != nil {
		return nil, fmt.Errorf("encoding the SVID: %w", err)
	}
	bundle, err := x.Bundles.GetX509BundleForTrustDomain(svid.ID.TrustDomain())
	if err != nil {
		return nil, fmt.Errorf("finding the bundle of %s: %w", svid.ID.TrustDomain(), err)
	}
	out := []files.File{
		{Name: "key.pem", Data: key, Mode: 0o600}, {Name: "svid.pem", Data: certs, Mode: 0o644},
		{Name: "bundle.pem", Mode: 0o644},
	}
	for _, r := range bundle.X509Authorities() {
		out[2].Data = append(out[2].Data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: r.Raw})...)
	}
	for _, b := range x.Bundles.Bundles() { // each federated trust domain gets its own file: bundles are never merged
		if td := b.TrustDomain(); td != svid.ID.TrustDomain() && !b.Empty() {
			var data []byte
			for _, r := range b.X509Authorities() {
				data = append(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: r.Raw})...)
			}
			out = append(out, files.File{Name: "bundle-" + td.Name() + ".pem", Data: data, Mode: 0o644})
		}
	}
	return out, nil
}

// publisher writes each update of the Workload API to a folder, and then triggers a reload. A client calls it from one
// goroutine; the mutex guards against the next client.
type publisher struct {
	printer
	ctx    context.Context
	dir    string
	reload *reload
	wmu    sync.Mutex
	fail   error // set if the first write failed
	any    bool
	stop   context.CancelFunc
}

func (p *publisher) OnX509ContextUpdate(x *workloadapi.X509Context) {
	p.wmu.Lock()
	defer p.wmu.Unlock()
	list, err := publishedX509(x)
	if err == nil {
		err = files.Publish(p.dir, list)
		clear(list[0].Data)
	}
	if err != nil {
		if !p.any { // waiting does not help if the folder was never writable
			p.fail = err
			p.stop()
			return
		}
		fmt.Fprintf(p.errOut, "%s  %v\n", time.Now().Format("15:04:05.000"), err)
		return
	}
	first := !p.any
	p.any = true
	p.printer.OnX509ContextUpdate(x)
	p.reload.changed(p.ctx, first)
}

func (p *publisher) OnX509ContextWatchError(err error) {
	p.wmu.Lock()
	defer p.wmu.Unlock()
	fmt.Fprintf(p.errOut, "%s  %v (trying again; the files stay)\n",
		time.Now().Format("15:04:05.000"), api.FromStatus(err))
}
