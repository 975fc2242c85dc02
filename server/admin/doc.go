// Package admin holds the services that admins call. Package adminapi serves entries, agents, join tokens, Kubernetes
// clusters and countersign check. Package apply serves configuration as files, and package impact says what a change
// would cut off. Package search answers the console and countersign search. Packages login and scopes keep the role
// bindings and the scopes that limit them.
//
// An admin's call for another feature, such as a secret or an intention, is served in that feature's directory.
package admin
