package member

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"

	"countersign.io/countersign/internal/task/probe"
)

// nameDependencies returns the dependency on DNS, if any of the other members' addresses has a host name.
//
// While DNS fails, the dialer goes on with the last answers. Those are only in memory, so the cluster looks healthy
// until its members restart and cannot find each other.
func (m *member) nameDependencies(addresses []string) []probe.Dependency {
	var hosts []string
	for _, address := range addresses {
		host, _, _ := net.SplitHostPort(address)
		if _, err := netip.ParseAddr(host); err != nil && host != "" {
			hosts = append(hosts, host)
		}
	}
	if len(hosts) == 0 {
		return nil
	}

	slices.Sort(hosts)
	return []probe.Dependency{{
		ID: probe.ID{Kind: probe.DNS, Name: "members"}, Version: strings.Join(hosts, " "),
		Try: func(ctx context.Context) error { return m.tryNames(ctx, hosts) },
	}}
}

func (m *member) otherAddresses() (addresses []string) {
	for _, other := range m.node.Members() {
		if other.ID != m.c.Name {
			addresses = append(addresses, other.Address)
		}
	}
	return addresses
}

// tryNames accepts the answer that a name does not exist, which is normal for a pod that is down. The dialer then
// forgets the old address, and the check "members" reports that member.
func (m *member) tryNames(ctx context.Context, hosts []string) error {
	failures := make(chan error, len(hosts))
	for _, host := range hosts { // in parallel, because one dead name server delays each lookup by seconds
		go func() {
			_, err := m.dialer.LookUpNow(ctx, host)
			failures <- err
		}()
	}

	var failure error
	for range hosts {
		err := <-failures
		if dns, ok := errors.AsType[*net.DNSError](err); failure == nil && (!ok || !dns.IsNotFound) {
			failure = err
		}
	}
	return failure
}
