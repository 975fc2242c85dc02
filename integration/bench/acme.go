package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/acme"
	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/task/retry"
)

const acmeClients = 16

// acmeLoad is some clients of one ACME server.
type acmeLoad struct {
	clients []*acme.Client
	answers *sync.Map // of http-01, by token
	numbers atomic.Int64
}

func newACMELoad(ctx context.Context, directory string, answers *sync.Map,
	binding *acme.ExternalAccountBinding) (*acmeLoad, error) {
	l := &acmeLoad{answers: answers}
	for range acmeClients {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			return nil, err
		}
		c := &acme.Client{Key: key, DirectoryURL: directory, HTTPClient: &http.Client{
			Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}, // it is on loopback
		}}
		if _, err := c.Register(ctx, &acme.Account{ExternalAccountBinding: binding}, acme.AcceptTOS); err != nil {
			return nil, fmt.Errorf("registering at %s: %w", directory, err)
		}
		l.clients = append(l.clients, c)
	}
	return l, nil
}

// run gets n certificates.
func (l *acmeLoad) run(ctx context.Context, n int, name func(number int64) string) error {
	g, ctx := errgroup.WithContext(ctx)
	last := l.numbers.Load() + int64(n)
	for _, c := range l.clients {
		g.Go(func() error {
			for number := l.numbers.Add(1); number <= last; number = l.numbers.Add(1) {
				if err := l.order(ctx, c, name(number)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}

func (l *acmeLoad) order(ctx context.Context, c *acme.Client, name string) error {
	o, err := c.AuthorizeOrder(ctx, acme.DomainIDs(name))
	if err != nil {
		return err
	}
	if o.Status == acme.StatusPending {
		z, err := c.GetAuthorization(ctx, o.AuthzURLs[0])
		if err != nil {
			return err
		}
		for _, ch := range z.Challenges {
			if ch.Type != "http-01" {
				continue
			}
			answer, _ := c.HTTP01ChallengeResponse(ch.Token) // the key is valid
			l.answers.Store(ch.Token, answer)
			if _, err := c.Accept(ctx, ch); err != nil {
				return err
			}
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	csr, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{DNSNames: []string{name}}, key)
	if err == nil {
		_, _, err = c.CreateOrderCert(ctx, o.FinalizeURL, csr, true)
	}
	return err
}

// acmeAccount creates an account, and joins it.
func (s *stage) acmeAccount(ctx context.Context, answers *sync.Map, name, dns, challenge string) (*acmeLoad, error) {
	out, err := s.c.Members[0].Admin(ctx, s.bin, "acme", "account", "create", name, "--dns", dns, "--challenge",
		challenge, "--id", "spiffe://"+trustDomain+"/"+name, "--clients", strconv.Itoa(acmeClients), "-o", "json")
	if err != nil {
		return nil, err
	}
	var b struct {
		Directory string `json:"directory"`
		KeyID     string `json:"key_id"`
		Key       string `json:"hmac_key"`
	}
	if err := json.Unmarshal([]byte(out), &b); err != nil {
		return nil, err
	}
	key, err := base64.RawURLEncoding.DecodeString(b.Key)
	if err != nil {
		return nil, err
	}
	return newACMELoad(ctx, b.Directory, answers, &acme.ExternalAccountBinding{KID: b.KeyID, Key: key})
}

// acmePort turns the port on at the first member.
func (s *stage) acmePort(ctx context.Context, httpPort string) error {
	m := s.c.Members[0]
	address, err := cluster.FreeAddress()
	if err != nil {
		return err
	}
	file := filepath.Join(m.Dir, "server.yaml")
	yaml, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	yaml = fmt.Appendf(yaml, "acme_server: {listen: '%s', url: 'https://%[1]s', http_port: %s}\n", address, httpPort)
	if err := os.WriteFile(file, yaml, 0o600); err != nil {
		return err
	}
	m.Stop()
	return s.c.RestartMember(ctx, m)
}

// stockACME builds and starts the program stockacme, and registers its clients.
func (s *stage) stockACME(ctx context.Context, answers *sync.Map, httpPort string) (*acmeLoad, int, error) {
	program := filepath.Join(s.c.Dir, "stockacme")
	build := exec.CommandContext(ctx, "go", "build", "-tags=", "-pgo=off", "-o", program,
		"./integration/bench/stockacme")
	build.Dir = s.root
	if out, err := build.CombinedOutput(); err != nil {
		return nil, 0, fmt.Errorf("building: %w\n%s", err, out)
	}
	address, err := cluster.FreeAddress()
	if err != nil {
		return nil, 0, err
	}
	p, err := s.c.Start("stock-acme", nil, nil, program, filepath.Join(s.c.Dir, "badger"), address, httpPort)
	if err != nil {
		return nil, 0, err
	}
	for !p.Exited() && retry.Sleep(ctx, 50*time.Millisecond) {
		if conn, err := net.Dial("tcp", address); err == nil {
			conn.Close()
			break
		}
	}
	l, err := newACMELoad(ctx, "https://"+address+"/acme/acme/directory", answers, nil)
	return l, p.PID(), err
}

// acme measures whole orders with http-01 at one member, and at smallstep's own server.
func (b *bench) acme(ctx context.Context, s *stage) error {
	answers := new(sync.Map)
	target := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if answer, ok := answers.LoadAndDelete(path.Base(r.URL.Path)); ok {
			_, _ = io.WriteString(w, answer.(string)) // the order fails then
		}
	}))
	defer target.Close()
	_, httpPort, _ := net.SplitHostPort(target.Listener.Addr().String())
	if err := s.acmePort(ctx, httpPort); err != nil {
		return err
	}
	ours, err := s.acmeAccount(ctx, answers, "web", "localhost", "http-01")
	if err != nil {
		return err
	}
	stock, stockPID, err := s.stockACME(ctx, answers, httpPort)
	if err != nil {
		return err
	}
	var rates, costs [2][]float64
	n := b.n(1000, 200)
	for range b.n(3, 1) {
		for i, side := range []struct {
			name string
			load *acmeLoad
			pids []int
		}{{"ACMEOrder", ours, s.memberPIDs()}, {"ACMEOrderStock", stock, []int{stockPID}}} {
			before, err := gauge.CPU(side.pids...)
			if err != nil {
				return err
			}
			begin := time.Now()
			if err := side.load.run(ctx, n, func(int64) string { return "localhost" }); err != nil {
				return fmt.Errorf("%s: %w", side.name, err)
			}
			rate := float64(n) / time.Since(begin).Seconds()
			after, err := gauge.CPU(side.pids...)
			if err != nil {
				return err
			}
			b.sample(side.name, n, rate, "op/s", us(after-before)/float64(n), "cpu-us/op")
			rates[i], costs[i] = append(rates[i], rate), append(costs[i], ms(after-before)/float64(n))
		}
	}
	rate, stockRate := spreadOf(rates[0]).p50, spreadOf(rates[1]).p50
	b.result("acme").add(check{got: rate / stockRate, bar: 2, floor: true},
		"%.0f/s and %.1f ms of CPU each; smallstep with Badger: %.0f/s and %.1f ms",
		rate, spreadOf(costs[0]).p50, stockRate, spreadOf(costs[1]).p50)
	if !b.only.MatchString("acme-memory") {
		return nil
	}
	return b.acmeMemory(ctx, s)
}

// acmeMemory orders another name each time, which fills every table that a member has.
func (b *bench) acmeMemory(ctx context.Context, s *stage) error {
	l, err := s.acmeAccount(ctx, nil, "many", "*.many.test", "none")
	if err != nil {
		return err
	}
	var memory [2]gauge.Memory
	first, all := b.n(20_000, 600), b.n(100_000, 1200)
	for i, n := range []int{first, all - first} {
		memory[i], err = gauge.PeakDuring(s.c.Members[0].PID(), func() error {
			return l.run(ctx, n, func(number int64) string { return fmt.Sprintf("n%d.many.test", number) })
		})
		if err != nil {
			return err
		}
	}
	b.result("acme-memory").add(check{got: memory[1].Anon / memory[0].Anon, bar: 1.2},
		"%v up to %d orders, %v up to %d", memory[0], first, memory[1], all)
	return nil
}
