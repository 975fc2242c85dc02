package push

// HasRoom reports whether this member serves no more than its share of the agents, give or take a tenth. The agents of
// a member without room move on when they renew their SVIDs, which evens out the load after a member was away. The
// share is too high while many agents on record are gone; see rpc.Caller.Extend for what bounds that.
func (s *Service) HasRoom() bool {
	share := s.cfg.State.AgentCount()/max(len(s.cfg.State.Members()), 1) + 1
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	return len(s.hub.sessions)-s.hub.pods <= share+share/10
}
