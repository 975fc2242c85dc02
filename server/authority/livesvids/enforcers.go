package livesvids

// Enforcers says who refuses the SVIDs of a revocation, and who does not yet.
type Enforcers struct {
	Agents, Proxies int       // that have it; a pod without an agent counts as an agent
	BehindCount     int       // how many do not
	Behind          []Laggard // the first MaxLaggards of those
	SilentMembers   []string  // their agents count as away
}

// MaxLaggards bounds Enforcers.Behind.
const MaxLaggards = 100

// Laggard is an agent, a sidecar or a proxy that does not enforce a revocation.
type Laggard struct {
	Kind  string // "agent", "sidecar" or "proxy"
	Name  string // its ID; of a proxy, that of its workload
	Agent string // the agent or sidecar of a proxy
	Why   string
}

// Enforcement is what a member knows of one connected agent or sidecar, about one revocation.
type Enforcement struct {
	Agent      string
	Has        bool     // it has acknowledged the revocation
	Proxies    uint32   // to which it passes revocations
	OldProxies []string // the IDs of its workloads whose proxies take none
}
