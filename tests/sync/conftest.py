from support.simulated_trainers import trainer_world  # noqa: F401
