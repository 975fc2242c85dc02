package status

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
)

// This file words the findings, and decides nothing.

func (f faultyPods) obstacle() Obstacle {
	fault, do := "without the proxy", f.Reason
	switch f.fault {
	case proxyUnready:
		fault = "whose proxy has no identity or is not ready"
	case proxyMissingInStrict:
		do += ". Strict mode applies as soon as a pod has the proxy, so first allow its callers with an intention " +
			"or a permissive port. If egress is restricted, also allow its destinations outside the mesh"
	case optedOutBesideProxies:
		do = "the pod opts out, but shares a Service with pods that have the proxy. In strict mode, the mesh calls " +
			"that Service only with mutual TLS. Give the pod its own Service, or remove its annotation " +
			mesh.AnnotationInject
	case hasOtherMesh:
		fault = "with " + f.Reason + "'s proxy"
		do = "two meshes cannot share a pod. Turn off " + f.Reason + "'s injection before you restart the pod " +
			"(docs/migrate/from-another-mesh.md). A Job counts until its next run, unless --since excludes it"
	}
	return Obstacle{Do: do, What: fmt.Sprintf("%s has %s %s (%s)", f.workload, prose.Count(f.Count, "pod", "pods"),
		fault, few(f.Pods))}
}

func (f missingIntention) obstacle() Obstacle {
	return Obstacle{
		What: fmt.Sprintf("%s called %s on port %d in plaintext, and no intention allows its next connection with "+
			"mutual TLS", f.from, f.to, f.port),
		Do: "the caller was recognized only by its address, so check that it should have access. Then allow the " +
			"call, or use --deny instead",
		Paste: f.command,
	}
}

func (f plainCaller) obstacle() Obstacle {
	const openPort = "add the port to the destination's annotation " + mesh.AnnotationPermissive
	o := Obstacle{What: fmt.Sprintf("%s calls %s on port %s in plaintext", f.From, f.To, words.TrafficPort(f.Port))}
	switch f.cause {
	case callerHidden:
		o.Do = "the caller's namespace was deleted or is outside your scope. If the namespace exists, " +
			"ask its admin to follow \"countersign mesh status\" for it, or " + openPort +
			". Once the plaintext calls have ended, exclude them with a shorter --since"
	case callerUnlabelled:
		o.Do = openPort + ". Or create intentions for the calls from and to the caller's namespace, turn the mesh " +
			"on there, and restart its pods"
		o.Paste = labelCommand(f.namespace, mesh.Permissive)
	case callerSkipsPort:
		o.Do = "allow the call with an intention, and remove the port from the caller's annotation " +
			mesh.AnnotationSkipOutbound
	case callerGoesAround:
		o.Do = "the caller already has the proxy. Allow the call with an intention, and make the caller use the " +
			"Service's DNS name instead of a node port or load balancer. If these calls only happened during a " +
			"rollout, restart the caller, and exclude them with a shorter --since"
	case callerHasNoPod:
		o.Do = "the caller has no pod now. If it is a Job, allow the call with an intention, and wait for its next " +
			"run, which gets the proxy. If it will not run again, exclude its calls with a shorter --since"
	case callerLacksProxy:
		o.Do = "allow the call with an intention, and add the proxy to the caller's pods. If the caller must stay " +
			"outside the mesh, " + openPort
	}
	return o
}

func (f plainPort) obstacle() Obstacle {
	o := Obstacle{
		What: fmt.Sprintf("port %s of %s is called in plaintext from %s", words.TrafficPort(uint16(f.port)), f.to,
			few(f.callers)),
		Do: "if anyone may call the port, keep it permissive by ",
	}
	if len(f.purposes) > 0 {
		o.What = fmt.Sprintf("the API server has no proxy, and calls port %d of %s for %s", f.port, f.workload,
			few(f.purposes))
	}

	if f.known {
		o.Do += "setting this annotation in the pod template of " + f.workload
	} else {
		o.Do += "adding it to the annotation of each workload among " + f.workload + " that serves it"
	}
	if f.port != 0 {
		o.Paste = fmt.Sprintf("%s: %q", mesh.AnnotationPermissive, portsText(f.ports))
	}
	if f.port != 0 && f.known {
		o.Workload = f.workload
	}
	return o
}

func (f *unlistedCalls) obstacle() Obstacle {
	if f.awaitsNames {
		return Obstacle{
			What: f.from + " calls many addresses outside the mesh without a TLS server name",
			Do: "list the host names first, and run this command again after further calls. The addresses may " +
				"belong to those names, because a connection that fails or stays unused has no server name",
		}
	}

	var advice []string
	annotation, added := mesh.AnnotationOutside, outsideTexts(f.others)
	if len(f.hosts) > 0 {
		annotation, added = mesh.AnnotationOutsideHosts, slices.Compact(slices.Sorted(slices.Values(f.hosts)))
		advice = append(advice, "Review these names, because they are only the program's own claims")
	}
	if i := slices.IndexFunc(f.others, func(o mesh.Outside) bool { return o.Range.IsValid() }); i >= 0 {
		advice = append(advice, fmt.Sprintf("An IP address may change, and calls then fail. So prefer a CIDR range, "+
			"or list the host's DNS name as NAME:%d in the annotation %s", f.others[i].Port,
			mesh.AnnotationOutsideHosts))
	}
	if strings.HasPrefix(added[0], "*") {
		advice = append(advice, "A * means any address, so use a CIDR range instead if you can")
	}
	if f.shared {
		advice = append(advice, "These workloads share an ID. If "+f.workload+" does not make these calls, give it "+
			"its own service account instead")
	}
	if f.job || f.workload == "" {
		advice = append(advice, "A Job keeps its old annotations until its next run. If it will not run again, "+
			"exclude its last run with a shorter --since")
	}

	if f.workload == "" {
		advice = append(advice, "To allow these calls, add this to the annotation of the calling workload")
	} else {
		advice = append(advice, "To allow these calls, set this annotation in the pod template of "+f.workload)
	}
	do := strings.Join(advice, ". ")
	o := Obstacle{What: f.from + " calls outside the mesh: " + few(added), Do: strings.ToLower(do[:1]) + do[1:]}

	value := strings.Join(slices.Concat(added, f.kept), ",")
	if _, err := mesh.ParseAnnotations(map[string]string{annotation: value}); err != nil {
		o.Do = fmt.Sprintf("cannot list them all (%v). Use wildcards or CIDR ranges instead", err)
		return o
	}
	o.Paste, o.Workload = fmt.Sprintf("%s: %q", annotation, value), f.workload
	return o
}

func (f blockedCall) obstacle() Obstacle {
	o := Obstacle{
		What: fmt.Sprintf("%s calls %s on port %s, outside the mesh", f.From, f.To, words.TrafficPort(f.Port)),
	}
	name, isHost := hostnames.FromPeer(f.To)
	switch f.cause {
	case deniedByIntention:
		o.Do = "change the intention that denies the call: " + strings.Join(f.Rules, ", ")
	case noServiceKnown:
		o.Do = "bring the destination into the mesh, or add its Service or range to the annotation " +
			mesh.AnnotationOutside + " of every workload with the caller's ID. Then wait for further calls"
	case rolloutUnfinished:
		o.Do = "the caller's pods have different annotations. Wait until its old pods are gone"
	case hostUnconfirmed:
		o.What = fmt.Sprintf("%s lists %s:%d, but that name did not allow its call", f.From, name, f.Port)
		o.Do = "if you have just added the name, wait for further calls. Otherwise check that the pod can resolve " +
			"and reach the full name, and that the address is not that of a pod, Service or node, or a loopback, " +
			"link-local or cloud metadata address. If the name cannot work, list its CIDR range instead"
	case somePodsListed:
		o.Do = "the listed Service selects only some of the destination's pods. If you have just added it, wait for " +
			"further calls. Otherwise also list the Service of the pods that are called"
	case callerUnknown:
		o.Do = "the known workloads with this ID had listed the destination before the last call. Unless an " +
			"annotation was missing for a while, another pod or Job has the same service account. Annotate it too. "
		if isHost {
			o.Do += "A listed name also fails while DNS, the agent or the members are down. "
		}
		o.Do += "Once the cause is gone, exclude these calls with a shorter --since"
	}
	return o
}

func few(names []string) string { return strings.Join(firstFew(names), ", ") }
