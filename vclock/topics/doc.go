// Package topics defines the types for leaderless, causally ordered messaging between workers. Most
// programs use them through package client.
//
// A message is identified by a dot and depends on the messages in its After field. Subscribers
// receive those first. Concurrent messages may arrive in a different order at each member. Members
// retain messages in memory and in their data directory, if any, limited by age, count and size.
//
// A position is the vclock.Context of the messages that a subscriber has received. The application
// saves it and can resume from it at any member. The cluster does not track subscribers.
package topics
