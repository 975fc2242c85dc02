package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"

	"countersign.io/countersign/integration/cluster"
)

// names answers for headless services as Kubernetes' DNS specification has it: SERVICE.NAMESPACE.svc.cluster.local with
// the addresses of the ready endpoints, and HOSTNAME.SERVICE... with one's own. With Config.Services, a service that
// has cluster IPs is answered with those, and an ExternalName with the addresses of the service that it names. It knows
// nothing else, and forwards nothing. (CoreDNS as a library would bring 150 modules more, the clients of clouds among
// them, and newer ones of those that Kubernetes is pinned to.)
type names struct {
	mu         sync.RWMutex // guards the rest
	slices     map[string]discoveryv1.EndpointSlice
	clusterIPs map[string][]netip.Addr // by SERVICE.NAMESPACE
	aliases    map[string]string       // likewise
}

const zone = ".svc.cluster.local."

// serveNames follows the endpoint slices and answers on UDP, until ctx ends. Answers are small: nobody needs TCP.
func (n *Node) serveNames(ctx context.Context) error {
	var conn net.PacketConn
	address := DNSService
	if n.conf.Services {
		address = Address // kube-proxy sends the questions here
	}
	if err := n.Enter(func() (err error) {
		conn, err = net.ListenPacket("udp", address+":53")
		return err
	}); err != nil {
		return fmt.Errorf("starting the name server: %w", err)
	}
	s := &names{
		slices: map[string]discoveryv1.EndpointSlice{}, clusterIPs: map[string][]netip.Addr{},
		aliases: map[string]string{},
	}
	if n.conf.Services {
		n.done.Go(func() { _ = n.Watch(ctx, "/api/v1/services", nil, s.takeService) })
	}
	n.done.Go(func() {
		_ = n.Watch(ctx, "/apis/discovery.k8s.io/v1/endpointslices", nil, func(ev Event) (bool, error) {
			var e discoveryv1.EndpointSlice
			if err := json.Unmarshal(ev.Object, &e); err != nil {
				return false, err
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			if key := e.Namespace + "/" + e.Name; ev.Type == "DELETED" {
				delete(s.slices, key)
			} else {
				s.slices[key] = e
			}
			return false, nil
		})
	})
	n.done.Go(func() { cluster.ServeDNS(conn, s.lookup) })
	context.AfterFunc(ctx, func() { conn.Close() })
	return nil
}

func (s *names) takeService(ev Event) (bool, error) {
	var service corev1.Service
	if err := json.Unmarshal(ev.Object, &service); err != nil {
		return false, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	key := service.Name + "." + service.Namespace
	delete(s.clusterIPs, key)
	if s.aliases[key] = strings.TrimSuffix(service.Spec.ExternalName+".", zone); ev.Type == "DELETED" {
		delete(s.aliases, key)
	}
	for _, ip := range service.Spec.ClusterIPs {
		if addr, err := netip.ParseAddr(ip); err == nil && ev.Type != "DELETED" {
			s.clusterIPs[key] = append(s.clusterIPs[key], addr)
		}
	}
	return false, nil
}

// lookup gives the addresses under a name; known is true of a service that has none.
func (s *names) lookup(name string) (addrs []netip.Addr, known bool) {
	if name == "kubernetes.default"+zone {
		return []netip.Addr{netip.MustParseAddr(APIService)}, true
	}
	rest, ok := strings.CutSuffix(name, zone)
	parts := strings.Split(rest, ".")
	if !ok || len(parts) < 2 || len(parts) > 3 {
		return nil, false
	}
	service, ns, host := parts[len(parts)-2], parts[len(parts)-1], ""
	if len(parts) == 3 {
		host = parts[0]
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, key := range []string{rest, s.aliases[rest]} {
		if addrs := s.clusterIPs[key]; addrs != nil {
			return addrs, true
		}
	}
	for _, e := range s.slices {
		if e.Namespace != ns || e.Labels[discoveryv1.LabelServiceName] != service {
			continue
		}
		known = known || host == ""
		for _, p := range e.Endpoints {
			if p.Conditions.Ready != nil && !*p.Conditions.Ready ||
				host != "" && (p.Hostname == nil || *p.Hostname != host) {
				continue
			}
			for _, a := range p.Addresses {
				if addr, err := netip.ParseAddr(a); err == nil {
					addrs, known = append(addrs, addr), true
				}
			}
		}
	}
	return addrs, known
}
