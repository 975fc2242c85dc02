package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/checks"
)

// This file follows the catalogs that a cluster's imports name, and answers for those imports.

// maxSources bounds the catalogs that the imports of one kube cluster can make a member follow.
const maxSources = 64

// source is what a view knows of a cluster that it imports from. The zero value is one that has not answered yet.
type source struct {
	catalog *imports.Catalog // the last one; it outlasts a fault, because the gateway may still work
	version string           // of the last answer, which catalog may not be
	stale   bool             // the last answer was stale
	fault   *imports.Fault   // of the last attempt
	invalid bool             // this trust domain's own records, or a limit, rule it out
}

// followImports keeps one follower for each source until ctx ends.
func (s *Service) followImports(ctx context.Context, v *view) {
	var wg sync.WaitGroup
	defer wg.Wait()
	followers := map[imports.Source]context.CancelFunc{}
	for {
		named := v.namedSources()
		followed := named[:min(len(named), maxSources)]
		for from, stop := range followers {
			if !slices.Contains(followed, from) {
				stop()
				delete(followers, from)
			}
		}
		v.keepSources(followed, named[len(followed):])
		for _, from := range followed {
			if followers[from] == nil {
				its, stop := context.WithCancel(ctx)
				followers[from] = stop
				wg.Go(func() { s.follow(its, v, from) })
			}
		}
		select {
		case <-v.importsChanged:
		case <-ctx.Done():
			return
		}
	}
}

// namedSources puts the sources of the oldest imports first.
func (v *view) namedSources() []imports.Source {
	v.mu.RLock()
	defer v.mu.RUnlock()
	since := map[imports.Source]int64{}
	for s := range v.imports {
		if earlier, ok := since[s.imports.from]; s.byName() && (!ok || s.created < earlier) {
			since[s.imports.from] = s.created
		}
	}
	return slices.SortedFunc(maps.Keys(since), func(a, b imports.Source) int {
		return cmp.Or(cmp.Compare(since[a], since[b]), strings.Compare(a.String(), b.String()))
	})
}

// keepSources forgets the sources that are not followed, and marks those beyond the limit.
func (v *view) keepSources(followed, surplus []imports.Source) {
	v.mu.Lock()
	defer v.mu.Unlock()
	old := v.sources
	v.sources = map[imports.Source]source{}
	for _, from := range followed {
		v.sources[from] = old[from]
	}
	tooMany := imports.Faultf("delete the imports that are not needed",
		"Kubernetes cluster %s imports Services from more than %d clusters, which is the limit", v.cluster, maxSources)
	for _, from := range surplus {
		v.sources[from] = source{fault: tooMany, invalid: true}
	}
	v.wakeImports(func(from imports.Source) bool { return v.sources[from] != old[from] })
}

func (v *view) wakeImports(of func(imports.Source) bool) {
	for s := range v.imports {
		if s.byName() && of(s.imports.from) {
			v.wakeService(s.Service)
		}
	}
}

// follow waits for each new catalog of a source until ctx ends.
func (s *Service) follow(ctx context.Context, v *view, from imports.Source) {
	following := task.Task{
		Name: "follow the exports of another cluster", ReportedBy: "mesh",
		Subject: fmt.Sprintf("imports from %s into Kubernetes cluster %s", from, v.cluster),
		Backoff: retry.Backoff{Min: 250 * time.Millisecond, Max: 10 * time.Second},
	}
	var known source
	for ctx.Err() == nil {
		// A change of the records that name the source ends a round, wherever it waits.
		round, end := context.WithCancel(ctx)
		changed := s.sourceRecords.Changed()
		go func() {
			defer end()
			select {
			case <-changed:
			case <-round.Done():
			}
		}()
		following.Repeat(round, func(round context.Context) (time.Duration, error) {
			next := s.fetch(round, from, known)
			if round.Err() == nil && next != known {
				known = next
				v.setSource(ctx, from, known)
			}
			switch {
			case known.invalid: // only a change of the records can help
				return task.OnWake, nil
			case known.fault != nil:
				return 0, known.fault
			}
			return catalogPause, nil
		})
		end()
	}
}

// fetch returns what is known after one more answer of the source.
func (s *Service) fetch(ctx context.Context, from imports.Source, known source) source {
	have := "" // after a fault, any answer is news
	if known.fault == nil {
		have = known.version
	}
	var catalog *imports.Catalog
	var err error
	if from.Partner == "" || from.Partner == s.cfg.TrustDomain.Name() {
		if catalog, err = s.AwaitExports(ctx, from.Cluster, "", have); errors.Is(err, identity.ErrNotFound) {
			return source{invalid: true, fault: imports.Faultf("use a name from \"countersign kube list\", or "+
				"TRUST_DOMAIN/CLUSTER for a cluster in a federated trust domain",
				"Kubernetes cluster %s is not registered",
				from.Cluster)}
		}
	} else if f, ok := s.federationWith(from.Partner); ok {
		catalog, err = s.cfg.FetchExports(ctx, f, from.Cluster, have)
	} else {
		return source{invalid: true, fault: imports.Faultf("correct the name, or set up a federation with "+
			"\"countersign federation invite\"",
			"there is no federation with %s", from.Partner)}
	}
	switch {
	case err != nil:
	case catalog == nil:
		return known
	case catalog.Stale && known.catalog != nil && !known.catalog.Stale:
		// Its member may not have caught up after a restart, so it replaces no sound one.
		return source{catalog: known.catalog, version: catalog.Version, stale: true}
	default:
		return source{catalog: catalog, version: catalog.Version, stale: catalog.Stale}
	}
	fault, ok := errors.AsType[*imports.Fault](err)
	if !ok {
		fault = &imports.Fault{Cause: checks.Reason(err), Cure: "resolve the reported error"}
	}
	return source{catalog: known.catalog, fault: imports.Faultf(fault.Cure,
		"member %s cannot read the exports of %s: %s", s.cfg.MemberID, from, fault.Cause)}
}

func (s *Service) federationWith(partner string) (identity.Federation, bool) {
	if s.cfg.FetchExports != nil {
		for _, f := range s.cfg.State.Federations() {
			if f.TrustDomain == partner {
				return f, true
			}
		}
	}
	return identity.Federation{}, false
}

// setSource does nothing for a follower that was stopped, whose source keepSources may have forgotten.
func (v *view) setSource(follower context.Context, from imports.Source, known source) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if follower.Err() == nil {
		v.sources[from] = known
		v.wakeImports(func(of imports.Source) bool { return of == from })
	}
}

// byName reports whether the Service is a sound import that names its source.
func (s *service) byName() bool {
	return s.imports != nil && s.fault == "" && s.imports.from != imports.Source{}
}

// importIsStale reports whether an agent may have a better answer about the import than this member has, as after a
// restart while the source is down. That cannot be relied on for an import that this member has seen change. It needs
// the read lock, as does the rest of this file.
func (v *view) importIsStale(s *service) bool {
	if s == nil || !s.byName() || s.late {
		return false
	}
	known := v.sources[s.imports.from]
	return !known.invalid && (known.fault != nil || known.stale)
}

// offer returns what a catalog has for an import, or why that cannot be called.
func (in *imported) offer(c *imports.Catalog) (gateways []string, ports []imports.Port, _ *imports.Fault) {
	if gateways, ports = c.Gateways, c.Exports[in.remote.String()]; len(in.gateways) > 0 {
		gateways = in.gateways
	}
	switch {
	case len(ports) == 0 && c.Truncated:
		return nil, nil, imports.Faultf("export fewer Services from the exporting cluster, or repeat \"countersign "+
			"mesh import SERVICE.NAMESPACE\" with --gateway, --id and --port instead of --from",
			"%s has too many exports to list them all, so it is unknown whether %s is exported", in.from, in.remote)
	case len(ports) == 0:
		return nil, nil, imports.Faultf("correct the name, or apply the output of \"countersign mesh export "+
			"SERVICE.NAMESPACE\" in the exporting cluster. To export a pod, export its Service",
			"%s exports no Service or StatefulSet pod named %s",
			in.from, in.remote)
	case len(gateways) == 0:
		return nil, nil, imports.Faultf("set mesh.gateway.enabled in the exporting cluster. Then give the Service "+
			imports.GatewayService+" a load balancer, or annotate it with "+imports.AnnotationGatewayAddress+
			"=HOST:PORT", "%s has no gateway with an address", in.from)
	}
	return gateways, ports, nil
}

// dialledImport answers for an import by name, whose own ports do not count. It returns nil if the answer is unknown.
func (v *view) dialledImport(s *service, number uint16) *meshv1.Destination {
	name, in, known := s.String(), s.imports, v.sources[s.imports.from]
	switch {
	case known.catalog == nil && known.fault == nil:
		return nil
	case known.catalog == nil: // pods read the reason, so it has none of the fault's words
		return refused(name, "the exports of %s cannot be read. To see why, run: `countersign mesh status`", in.from)
	}
	gateways, ports, fault := in.offer(known.catalog)
	if fault != nil {
		return refused(name, "%v", fault)
	}
	i := slices.IndexFunc(ports, func(p imports.Port) bool { return p.Number == number })
	switch {
	case i < 0:
		return refused(name, "%s does not export port %d of %s", in.from, number, in.remote)
	case len(ports[i].IDs) > 0:
		return &meshv1.Destination{
			Kind: meshv1.Destination_KIND_MESH, Name: name, Ids: ports[i].IDs, Via: gateways,
			ServerName: in.remote.GatewayName(number),
		}
	case ports[i].Problem == imports.Undecided:
		return nil
	}
	return refused(name, "%v", ports[i].Problem.Fault(in.remote, in.from, v.cfg.TrustDomain))
}

// importFault returns what is known to be wrong with an import before anybody calls it, or nil.
func (v *view) importFault(s *service) *imports.Fault {
	if s.fault != "" {
		return &imports.Fault{Cause: s.fault, Cure: "correct the import's Service, or apply the output of " +
			"\"countersign mesh import SERVICE.NAMESPACE\""}
	}
	in, known := s.imports, v.sources[s.imports.from]
	switch {
	case known.catalog == nil:
		return known.fault
	case known.fault != nil:
		return imports.Faultf(known.fault.Cure, "the import is not being updated, because %s", known.fault.Cause)
	case known.stale:
		return imports.Faultf("wait for the list of exports to refresh. If it stays stale, check the members that "+
			"serve the exporting cluster: `countersign check`",
			"the import is not being updated, because the list of exports of %s is stale. The member that provides "+
				"the list is not ready, or cannot watch that Kubernetes cluster", in.from)
	}
	if own := in.from.Partner == "" || in.from.Partner == v.cfg.TrustDomain.Name(); own &&
		in.from.Cluster == v.cluster && len(known.catalog.Exports[in.remote.String()]) == 0 {
		return imports.Faultf("import from the cluster that exports the Service. For a federated trust domain, write "+
			"TRUST_DOMAIN/CLUSTER", "%s is the importing Kubernetes cluster itself", in.from)
	}
	_, ports, fault := in.offer(known.catalog)
	mayWork := func(p imports.Port) bool { return p.Problem == "" || p.Problem == imports.Undecided }
	if fault != nil || slices.ContainsFunc(ports, mayWork) {
		return fault
	}
	return ports[0].Problem.Fault(in.remote, in.from, v.cfg.TrustDomain)
}

// importedFrom says where an import leads.
func (v *view) importedFrom(s *service) string {
	in, known := s.imports, v.sources[s.imports.from]
	if !s.byName() {
		return in.remote.String() + " at " + strings.Join(in.gateways, ",")
	}
	text := fmt.Sprintf("%s of %s", in.remote, in.from)
	if known == (source{}) {
		return text + ", whose exports are still being read"
	} else if known.catalog == nil {
		return text
	}
	gateways, ports, fault := in.offer(known.catalog)
	if fault != nil {
		return text
	}
	var numbers []string
	for _, p := range ports[:min(len(ports), maxCell)] {
		numbers = append(numbers, fmt.Sprint(p.Number))
	}
	return fmt.Sprintf("%s at %s, port %s", text, strings.Join(gateways, ","), strings.Join(numbers, ","))
}
