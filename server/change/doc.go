// Package change holds the one path of a change to the replicated configuration. Start with package write, which
// authorizes, plans and commits a change. Package view is the state as it will be afterwards, and package effects says
// who gains and loses. Package manifest is the form of the records in files.
package change
