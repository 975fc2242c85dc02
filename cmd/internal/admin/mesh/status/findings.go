package status

import (
	"countersign.io/countersign/mesh"
)

// finding is the facts of one obstacle. The judgement returns findings, and words.go turns them into sentences.
type finding interface{ obstacle() Obstacle }

func obstacles(findings ...[]finding) (out []Obstacle) {
	seen := map[Obstacle]bool{} // A call that was both accepted and denied has two rows, but is one obstacle.
	for _, list := range findings {
		for _, f := range list {
			if o := f.obstacle(); !seen[o] {
				seen[o] = true
				out = append(out, o)
			}
		}
	}
	return out
}

// faultyPods is the pods of one workload that have the same fault.
type faultyPods struct {
	workload string
	fault    podFault
	Unmeshed
}

type podFault int

const (
	proxyUnready podFault = iota
	proxyMissing
	proxyMissingInStrict
	optedOutBesideProxies // a Service leads both to these pods and to pods with the proxy
	hasOtherMesh
)

// missingIntention is a plaintext call whose next connection uses mutual TLS, and would be denied.
type missingIntention struct {
	from, to, command string
	port              uint16
}

// plainCaller is a pod's plaintext call.
type plainCaller struct {
	*Call
	namespace string
	cause     plainCause
}

type plainCause int

const (
	callerLacksProxy plainCause = iota
	callerHidden                // the members did not list its namespace
	callerUnlabelled
	callerSkipsPort
	callerGoesAround
	callerHasNoPod
)

// plainPort is a port that must stay permissive, because its callers cannot join the mesh.
type plainPort struct {
	to       string   // as the records name the destination
	callers  []string // or, if the API server calls the port:
	purposes []string
	port     uint32 // 0: not recorded

	workload string
	known    bool     // workload is one workload's name, and not that of several with one ID
	ports    []uint32 // all that its annotation must list
}

// unlistedCalls is what one workload must add to one of its annotations. It has either hosts or others.
type unlistedCalls struct {
	from     string
	workload string // empty: the members know no workload with the caller's ID
	shared   bool   // another workload may have made the calls
	job      bool
	hosts    []string
	others   []mesh.Outside
	kept     []string // what the annotation lists already

	awaitsNames bool // others would need a star, but may belong to host names that the workload has yet to list
}

// blockedCall is a call to the outside that no annotation to paste would allow.
type blockedCall struct {
	*Call
	cause blockCause
}

type blockCause int

const (
	deniedByIntention blockCause = iota
	noServiceKnown
	rolloutUnfinished
	hostUnconfirmed
	somePodsListed // the listed Service selects only some pods of the destination
	callerUnknown  // the call goes on, although all known workloads list the destination
)
