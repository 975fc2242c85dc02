package cluster

import (
	"net"
	"net/netip"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
)

// Lookup returns the addresses of a name, which is in lower case and ends with a dot. A known name may have none.
type Lookup func(name string) (addrs []netip.Addr, known bool)

// ServeDNS answers queries for addresses until conn is closed.
func ServeDNS(conn net.PacketConn, lookup Lookup) {
	buf := make([]byte, 1500)
	for {
		size, from, err := conn.ReadFrom(buf)
		if err != nil {
			return
		}
		if answer, err := answerDNS(buf[:size], lookup); err == nil {
			_, _ = conn.WriteTo(answer, from)
		}
	}
}

func answerDNS(query []byte, lookup Lookup) ([]byte, error) {
	var p dnsmessage.Parser
	head, err := p.Start(query)
	if err != nil {
		return nil, err
	}
	q, err := p.Question()
	if err != nil {
		return nil, err
	}
	addrs, known := lookup(strings.ToLower(q.Name.String()))
	reply := dnsmessage.Header{
		ID: head.ID, Response: true, Authoritative: true, RecursionDesired: head.RecursionDesired,
		RecursionAvailable: true,
	}
	if !known {
		reply.RCode = dnsmessage.RCodeNameError
	}
	b := dnsmessage.NewBuilder(nil, reply)
	if err := b.StartQuestions(); err != nil {
		return nil, err
	}
	if err := b.Question(q); err != nil {
		return nil, err
	}
	if err := b.StartAnswers(); err != nil {
		return nil, err
	}
	for _, a := range addrs {
		header := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class, TTL: 1}
		if q.Type == dnsmessage.TypeA && a.Is4() {
			err = b.AResource(header, dnsmessage.AResource{A: a.As4()})
		} else if q.Type == dnsmessage.TypeAAAA && a.Is6() {
			err = b.AAAAResource(header, dnsmessage.AAAAResource{AAAA: a.As16()})
		}
		if err != nil {
			return nil, err
		}
	}
	return b.Finish()
}
