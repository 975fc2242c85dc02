// Package acmetest gives tests of the ACME port a DNS server on loopback.
package acmetest

import (
	"net"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

// DNS answers 127.0.0.1 for every name, and the TXT records that a test has added. It forwards nothing.
type DNS struct {
	Address string

	mu  sync.Mutex
	txt map[string][]string
}

// NewDNS starts a server that ends with the test.
func NewDNS(t *testing.T) *DNS {
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	d := &DNS{Address: conn.LocalAddr().String(), txt: map[string][]string{}}
	var wg sync.WaitGroup
	t.Cleanup(func() { conn.Close(); wg.Wait() })
	wg.Go(func() {
		for buf := make([]byte, 1500); ; {
			n, from, err := conn.ReadFrom(buf)
			if err != nil {
				return
			}
			if answer, err := d.answer(buf[:n]); err == nil {
				_, _ = conn.WriteTo(answer, from) // the resolver asks again
			}
		}
	})
	return d
}

// AddTXT adds a record.
func (d *DNS) AddTXT(name, value string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	name = strings.TrimSuffix(name, ".") + "."
	d.txt[name] = append(d.txt[name], value)
}

func (d *DNS) answer(query []byte) ([]byte, error) {
	var m dnsmessage.Message
	if err := m.Unpack(query); err != nil {
		return nil, err
	}
	m.Response, m.Authoritative, m.RecursionAvailable, m.Additionals = true, true, true, nil
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, q := range m.Questions {
		add := func(body dnsmessage.ResourceBody) {
			header := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}
			m.Answers = append(m.Answers, dnsmessage.Resource{Header: header, Body: body})
		}
		switch q.Type {
		case dnsmessage.TypeA:
			add(&dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}})
		case dnsmessage.TypeTXT:
			for _, value := range d.txt[strings.ToLower(q.Name.String())] {
				add(&dnsmessage.TXTResource{TXT: []string{value}})
			}
		}
	}
	return m.Pack()
}
